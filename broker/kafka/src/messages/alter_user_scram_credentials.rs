//! AlterUserScramCredentials, API key 51.

use crate::{ErrorCode, Secret};

structs! {
    AlterUserScramCredentialsRequest {
        deletions: Vec<ScramCredentialDeletion> [..],
        upsertions: Vec<ScramCredentialUpsertion> [..],
    }

    ScramCredentialDeletion {
        name: String [..],
        mechanism: i8 [..],
    }

    ScramCredentialUpsertion {
        name: String [..],
        mechanism: i8 [..],
        iterations: i32 [..],
        salt: Secret [..],
        salted_password: Secret [..],
    }

    AlterUserScramCredentialsResponse {
        throttle_time_ms: i32 [..],
        results: Vec<AlterUserScramCredentialsResult> [..],
    }

    AlterUserScramCredentialsResult {
        user: String [..],
        error_code: ErrorCode [..],
        error_message: Option<String> [..],
    }
}
