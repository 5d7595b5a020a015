//! AlterConfigs, API key 33.

use crate::ErrorCode;

structs! {
    AlterConfigsRequest {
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
        value: Option<String> [..] = Some(String::new()),
    }

    AlterConfigsResponse {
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
