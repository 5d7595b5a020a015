//! The console's files.

use axum::Router;

use crate::state::Gateway;

pub(crate) fn router() -> Router<Gateway> {
    Router::new()
}
