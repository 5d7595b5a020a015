//! Keeps a name in a path from turning one request into another that destroys something.
//!
//! Clients and proxies remove the segments `.` and `..` and empty ones from a path, so the node never sees such a
//! name. What remains can be the path of another operation with the same method:
//!
//! | meant | name | arrives as |
//! |---|---|---|
//! | `DELETE /v1/topics/T/keys/KEY` | the key `..` | `DELETE /v1/topics/T` |
//! | the same | the topic and the key `.` | `DELETE /v1/topics/keys` |
//! | `DELETE /v1/groups/G/evictions` | the group `.` | `DELETE /v1/groups/evictions` |
//! | `PUT /v1/topics/T/keys/KEY/record` | the key `.` | `PUT /v1/topics/T/keys/record` |
//!
//! A request that could have come about in this way needs something that the other can't have: a deletion names its
//! target again, and the `PUT` has its key in base64. A test derives the table from the routes.

use serde::Deserialize;
use utoipa::IntoParams;

use crate::problem::Problem;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Confirmation {
    /// The name from the path again. A topic with a key index needs it, because a client can turn the deletion of the
    /// key `..` into that of its topic. So do the topic `keys` and the group `evictions`.
    confirm: Option<String>,
}

impl Confirmation {
    /// Refuses a confirmation of another name and, if the request `is_ambiguous`, a missing one.
    pub(crate) async fn check(
        &self,
        name: &str,
        is_ambiguous: impl Future<Output = Result<bool, Problem>>,
    ) -> Result<(), Problem> {
        if let Some(confirmed) = &self.confirm {
            if confirmed == name {
                return Ok(());
            }
            return Err(Problem::invalid(format_args!(
                "confirm is {confirmed:.300?}, but the path names {name:.300?}"
            )));
        }

        if is_ambiguous.await? {
            return Err(Problem::invalid(format_args!(
                "to delete {name:?}, add ?confirm={name}: clients also send this request for a longer path that has \
                 the name `.` or `..`; such a key needs base64=true"
            )));
        }
        Ok(())
    }
}
