//! Which kind of credentials the variables select. The order is that of `object_store`.
//!
//! The library passes over a kind whose variables are incomplete, and uses the instance's role instead. That role may
//! have other rights than the operator has chosen, so such variables are refused.

use busbar_env::bucket_url::Provider;

const WEB_TOKEN_FILE: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";
const CONTAINER_URL: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
const CONTAINER_TOKEN_FILE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";

/// Names the selected credentials that must be fetched, for a message. `None` for keys, which need no request, and for
/// the instance's role, which is what remains if nothing is selected.
pub(crate) fn identity(provider: Provider, variables: &[(String, String)]) -> Result<Option<&'static str>, String> {
    let is_set = |wanted: &str| variables.iter().any(|(name, value)| name == wanted && !value.is_empty());
    match provider {
        Provider::S3 => of_s3(is_set),
        Provider::Google => {
            Ok(is_set("GOOGLE_APPLICATION_CREDENTIALS").then_some("the account in GOOGLE_APPLICATION_CREDENTIALS"))
        }
        Provider::Azure if is_set("AZURE_FEDERATED_TOKEN_FILE") => {
            Ok(Some("the workload identity in AZURE_FEDERATED_TOKEN_FILE"))
        }
        Provider::Azure => Ok(is_set("IDENTITY_ENDPOINT").then_some("the managed identity at IDENTITY_ENDPOINT")),
    }
}

fn of_s3(is_set: impl Fn(&str) -> bool) -> Result<Option<&'static str>, String> {
    if is_set("AWS_ACCESS_KEY_ID") || is_set("AWS_SECRET_ACCESS_KEY") {
        Ok(None)
    } else if is_set(WEB_TOKEN_FILE) && is_set("AWS_ROLE_ARN") {
        Ok(Some("the web identity in AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN"))
    } else if is_set("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
        Ok(Some("the container's role at AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"))
    } else if is_set(CONTAINER_URL) && is_set(CONTAINER_TOKEN_FILE) {
        Ok(Some("the container's role at AWS_CONTAINER_CREDENTIALS_FULL_URI"))
    } else if is_set(WEB_TOKEN_FILE) {
        Err(format!("{WEB_TOKEN_FILE} is set without AWS_ROLE_ARN: name the role, or unset the variable"))
    } else if is_set(CONTAINER_URL) {
        Err(format!(
            "{CONTAINER_URL} is supported only with a token in a file: set {CONTAINER_TOKEN_FILE}, or unset the URI to \
             use the instance's role"
        ))
    } else {
        Ok(None)
    }
}
