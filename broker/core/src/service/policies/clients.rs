//! The clients that watch the policies on this node, and what they report. A client is listed while its stream is open.

use std::{collections::BTreeMap, sync::Arc};

use busbar_machine::catalog::PolicyVersion;
use busbar_proto::{TopicName, ops, policy::limits::POLICIES_MAX};
use parking_lot::Mutex;

use crate::service::RequestContext;

/// Clients in one response. With the most policies and the longest names, they fit in a message.
const LISTED_MAX: usize = 500;
const LIBRARY_BYTES_MAX: usize = 64;
const TOPICS_MAX: usize = 8;

/// The open watches. The listener's limit on requests bounds their number.
#[derive(Default)]
pub(super) struct Clients {
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    next_id: u64,
    by_id: BTreeMap<u64, Arc<Client>>,
}

struct Client {
    address: String,
    principal: String,
    revision: u64,
    /// Shared with the catalog, so that a report holds no memory of the client's choosing.
    running: Vec<Arc<PolicyVersion>>,
    skipped: Vec<Arc<PolicyVersion>>,
    library: String,
    topics: Vec<String>,
}

/// A client's place in the list, until it is dropped.
pub(super) struct Registration {
    clients: Arc<Clients>,
    id: u64,
    address: String,
    principal: String,
}

impl Clients {
    /// The client is listed from its first report.
    pub(super) fn register(self: &Arc<Self>, context: &RequestContext) -> Registration {
        let mut table = self.table.lock();
        table.next_id += 1;
        Registration {
            clients: self.clone(),
            id: table.next_id,
            address: context.remote_address.as_deref().unwrap_or_default().to_owned(),
            principal: context.caller.principal().to_owned(),
        }
    }

    /// Counts the clients that run each version of each policy, and lists the first [`LISTED_MAX`] clients.
    pub(super) fn list(&self) -> ops::ListPolicyClientsResponse {
        let mut all: Vec<Arc<Client>> = self.table.lock().by_id.values().cloned().collect();
        // Clients that need attention come first: those that skip a policy, and then those with the oldest revision.
        all.sort_by_key(|client| (client.skipped.is_empty(), client.revision));

        let mut counts = BTreeMap::new();
        for version in all.iter().flat_map(|client| &client.running) {
            let (_, clients) = counts.entry((&version.document.name, version.version)).or_insert((version, 0));
            *clients += 1;
        }

        let mut response = ops::ListPolicyClientsResponse::default();
        for (version, clients) in counts.into_values() {
            let mut used = ops::PolicyUse::default();
            used.policy = Some(id_of(version));
            used.clients = clients;
            response.uses.push(used);
        }
        response.client_count = u32::try_from(all.len()).unwrap_or(u32::MAX);
        response.clients = all.iter().take(LISTED_MAX).map(|client| client.view()).collect();
        response
    }
}

impl Client {
    fn view(&self) -> ops::PolicyClient {
        let mut report = ops::PolicyReport::default();
        report.revision = self.revision;
        report.running = self.running.iter().map(id_of).collect();
        report.skipped = self.skipped.iter().map(id_of).collect();
        report.library = self.library.clone();
        report.topics = self.topics.clone();

        let mut client = ops::PolicyClient::default();
        client.address = self.address.clone();
        client.principal = self.principal.clone();
        client.report = Some(report);
        client
    }
}

fn id_of(version: &Arc<PolicyVersion>) -> ops::PolicyId {
    let mut id = ops::PolicyId::default();
    id.name = version.document.name.clone();
    id.version = version.version;
    id
}

impl Registration {
    /// Records a report. `find` looks a version up; unknown ones are left out.
    pub(super) fn report(
        &self,
        report: &ops::PolicyReport,
        find: impl Fn(&ops::PolicyId) -> Option<Arc<PolicyVersion>>,
    ) {
        let running: Vec<_> = report.running.iter().take(POLICIES_MAX).filter_map(&find).collect();
        let library = report.library.chars().filter(|found| found.is_ascii_graphic() || *found == ' ');
        let topics = report.topics.iter().take(TOPICS_MAX).filter(|topic| topic.parse::<TopicName>().is_ok());
        let client = Client {
            address: self.address.clone(),
            principal: self.principal.clone(),
            revision: report.revision,
            skipped: report.skipped.iter().take(POLICIES_MAX - running.len()).filter_map(&find).collect(),
            running,
            library: library.take(LIBRARY_BYTES_MAX).collect(),
            topics: topics.cloned().collect(),
        };
        self.clients.table.lock().by_id.insert(self.id, Arc::new(client));
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.clients.table.lock().by_id.remove(&self.id);
    }
}
