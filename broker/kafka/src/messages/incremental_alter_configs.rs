//! IncrementalAlterConfigs, API key 44.

use crate::ErrorCode;

structs! {
    IncrementalAlterConfigsRequest {
        resources: Vec<AlterConfigsResource> [..],
        validate_only: bool [..],
    }

    AlterConfigsResource {
        resource_type: i8 [..],
        resource_name: String [..],
        configs: Vec<AlterableConfig> [..],
    }

    AlterableConfig {
        name: String [..],
        config_operation: i8 [..],
        value: Option<String> [..] = Some(String::new()),
    }

    IncrementalAlterConfigsResponse {
        throttle_time_ms: i32 [..],
        responses: Vec<AlterConfigsResourceResponse> [..],
    }

    AlterConfigsResourceResponse {
        error_code: ErrorCode [..],
        error_message: Option<String> [..] = Some(String::new()),
        resource_type: i8 [..],
        resource_name: String [..],
    }
}
