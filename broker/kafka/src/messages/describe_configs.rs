//! DescribeConfigs, API key 32.

use crate::ErrorCode;

structs! {
    DescribeConfigsRequest {
        resources: Vec<DescribeConfigsResource> [..],
        include_synonyms: bool [..],
        include_documentation: bool [3..],
    }

    DescribeConfigsResource {
        resource_type: i8 [..],
        resource_name: String [..],
        configuration_keys: Option<Vec<String>> [..] = Some(Vec::new()),
    }

    DescribeConfigsResponse {
        throttle_time_ms: i32 [..],
        results: Vec<DescribeConfigsResult> [..],
    }

    DescribeConfigsResult {
        error_code: ErrorCode [..],
        error_message: Option<String> [..] = Some(String::new()),
        resource_type: i8 [..],
        resource_name: String [..],
        configs: Vec<DescribeConfigsResourceResult> [..],
    }

    DescribeConfigsResourceResult {
        name: String [..],
        value: Option<String> [..] = Some(String::new()),
        read_only: bool [..],
        config_source: i8 [..] = -1,
        is_sensitive: bool [..],
        synonyms: Vec<DescribeConfigsSynonym> [..],
        config_type: i8 [3..],
        documentation: Option<String> [3..] = Some(String::new()),
    }

    DescribeConfigsSynonym {
        name: String [..],
        value: Option<String> [..] = Some(String::new()),
        source: i8 [..],
    }
}
