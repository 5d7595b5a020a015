//! The constraints on the section `remote`. No error repeats a URL, which may have a password.

use hyper::Uri;

use super::{ByteSize, ConfigError, Remote, security::is_protected_url};
use crate::env::BucketUrl;

const OBJECT_BYTES_MAX: ByteSize = ByteSize::mib(256);

pub(super) fn validate(remote: &Remote, errors: &mut Vec<ConfigError>) {
    if let Some(Err(rule)) = remote.url.as_deref().map(BucketUrl::parse) {
        errors.push(ConfigError::new("remote.url", rule));
    }
    for (key, endpoint) in [("remote.endpoint", &remote.endpoint), ("remote.source_endpoint", &remote.source_endpoint)]
    {
        if let Some(Err(rule)) = endpoint.as_deref().map(|url| check_endpoint(url, remote.allow_http)) {
            errors.push(ConfigError::new(key, rule));
        }
    }

    let is_region = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    for (key, region) in [("remote.region", &remote.region), ("remote.source_region", &remote.source_region)] {
        if region.as_deref().is_some_and(|name| name.is_empty() || !is_region(name)) {
            errors.push(ConfigError::new(key, "is not the name of a region, such as eu-west-1"));
        }
    }

    if remote.object_bytes > OBJECT_BYTES_MAX {
        let rule = format!("{} is too large: the maximum is {OBJECT_BYTES_MAX}", remote.object_bytes);
        errors.push(ConfigError::new("remote.object_bytes", rule));
    }
}

fn check_endpoint(url: &str, allow_http: bool) -> Result<(), &'static str> {
    let has_host = url.parse::<Uri>().is_ok_and(|url| url.host().is_some_and(|host| !host.is_empty()));
    if url.contains(['@', '?', '#']) {
        Err("can't have a user, a password or a query: credentials come from environment variables")
    } else if !has_host || !(url.starts_with("https://") || url.starts_with("http://")) {
        Err("must be a URL such as https://storage.example:9000")
    } else if !allow_http && !is_protected_url(url) {
        Err("has no TLS, so the network could read the records: use https, or set remote.allow_http")
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    fn errors(flags: &[(&str, &str)]) -> String {
        let flags: Vec<_> = flags.iter().map(|(key, value)| (format!("remote.{key}"), (*value).to_owned())).collect();
        Config::load(None, std::iter::empty(), &flags).err().map(|errors| errors.to_string()).unwrap_or_default()
    }

    #[test]
    fn invalid_values_are_refused_without_their_secrets() {
        for (key, value, rule) in [
            ("url", "s3://key:SECRET@bucket", "a password"),
            ("url", "file://bucket", "absolute path"),
            ("endpoint", "https://host/?sig=SECRET", "a query"),
            ("endpoint", "host:9000", "must be a URL"),
            ("endpoint", "http://host:9000", "remote.allow_http"),
            ("source_endpoint", "https://key:SECRET@host", "a password"),
            ("region", "a/b", "name of a region"),
            ("object_bytes", "257MiB", "the maximum is 256"),
        ] {
            let errors = errors(&[(key, value)]);
            assert!(errors.contains(rule), "{value}: {errors}");
            assert!(!errors.contains("SECRET"), "{value}: {errors}");
        }
    }

    #[test]
    fn http_is_valid_on_loopback_or_when_allowed() {
        assert_eq!(errors(&[("endpoint", "http://[::1]:9000"), ("object_bytes", "256MiB")]), "");
        assert_eq!(errors(&[("endpoint", "http://host:9000"), ("allow_http", "true")]), "");
    }
}
