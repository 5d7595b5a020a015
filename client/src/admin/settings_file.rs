//! A cluster's settings as one file.

use std::time::Duration;

use busbar_proto::ops;

use crate::{
    Admin,
    cluster::{Call, Repeat, rpc::Rpc},
    error::ClientError,
};

/// A broker checks the whole file and starts changes for 10 s. The last change may take much longer, if it uploads a
/// topic before deleting the topic.
const TIMEOUT: Duration = Duration::from_secs(120);

impl Admin {
    /// Makes topics, rules, queues' settings and policies match a file, as `busbar apply` does. Check the response's
    /// `failure`. Without a failure, repeat the call while a change is not `done`.
    ///
    /// # Errors
    /// The file is invalid, or asks for something impossible. Nothing is changed then.
    pub async fn apply_settings(
        &self,
        request: &ops::ApplySettingsRequest,
    ) -> Result<ops::ApplySettingsResponse, ClientError> {
        let mut request = request.clone();
        request.allow_data_loss |= self.allows_data_loss;
        self.call_settings("apply settings", &request).await
    }

    /// The settings in force, as a file for [`Self::apply_settings`].
    ///
    /// # Errors
    /// The caller does not administer the cluster.
    pub async fn export_settings(&self) -> Result<ops::ExportSettingsResponse, ClientError> {
        self.call_settings("export settings", &ops::ExportSettingsRequest::default()).await
    }

    async fn call_settings<R: Rpc>(&self, what: &'static str, request: &R) -> Result<R::Response, ClientError> {
        // These calls take a while, and should not run on several nodes at once.
        let call = Call { what, repeat: Repeat::Unsent, timeout: TIMEOUT };
        self.cluster.send(call, request).await
    }
}
