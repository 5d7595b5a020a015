//! LeaveGroup, API key 13.

use crate::ErrorCode;

structs! {
    LeaveGroupRequest {
        group_id: String [..],
        member_id: String [..=2],
        members: Vec<MemberIdentity> [3..],
    }

    MemberIdentity {
        member_id: String [3..],
        group_instance_id: Option<String> [3..],
        reason: Option<String> [5..],
    }

    LeaveGroupResponse {
        throttle_time_ms: i32 [1..],
        error_code: ErrorCode [..],
        members: Vec<MemberResponse> [3..],
    }

    MemberResponse {
        member_id: String [3..],
        group_instance_id: Option<String> [3..] = Some(String::new()),
        error_code: ErrorCode [3..],
    }
}
