//! Administration as JSON.

use utoipa_axum::router::OpenApiRouter;

use crate::state::Gateway;

pub(crate) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new()
}
