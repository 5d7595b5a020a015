//! Checks the files that a configuration names under `tls` and `jwt`, for `busbar check-config`.

use super::jwt;
use crate::{
    config::{Config, ConfigErrors},
    tls,
};

/// Checks the certificate and JWT files on the real disk and by the real clock.
///
/// # Errors
/// A node would not start with the files, or Busbar's client could not connect or log in.
pub fn check_files(config: &Config) -> Result<(), ConfigErrors> {
    let mut errors = tls::check_files(config);
    errors.extend(config.jwt.all_providers().flat_map(jwt::check_files));
    if errors.is_empty() { Ok(()) } else { Err(ConfigErrors::new(errors)) }
}
