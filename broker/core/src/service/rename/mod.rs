//! Renames a topic. The catalog changes the names in one command, and this module says what else that changes.
//!
//! Only an administrator renames, because rights go by name: anyone else could move a topic to where they may read it.

mod groups;
mod settings;

use std::sync::Arc;

use busbar_machine::catalog::{Access, Catalog, Command, NameChange, Outcome, Rename};
use busbar_macros::boxed;
use busbar_proto::{Reason, Refusal, TopicId, keys::LOCKS_TOPIC, ops};

use super::{
    RequestContext,
    audit::Changes,
    authorization::{Authorizer, topics::unknown_topic},
    loss::{self, Consent, Loss},
    replica_states,
    topics::{APPLIED_WAIT, confirm_catalog},
};
use crate::cluster::LocalNode;

/// The most effects that a refusal names.
const EFFECTS_NAMED_MAX: usize = 10;

/// Renames topics.
pub struct RenameHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl RenameHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// Renames a topic and those that move with it, and waits until this node has applied that.
    #[boxed]
    pub async fn rename(
        &self,
        context: &RequestContext,
        request: &ops::RenameTopicRequest,
    ) -> Result<ops::RenameTopicResponse, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        confirm_catalog(&self.node).await?;
        let id = self.node.catalog.read(|catalog| catalog.topics().by_name(&request.name).map(|topic| topic.id));
        let id = id.ok_or_else(|| unknown_topic(&self.authorizer, context, &request.name))?;

        let wanted = Rename {
            id,
            from: request.name.clone(),
            to: request.new_name.clone(),
            number: rand::random(),
            log_starts: Vec::new(),
        };
        let changes = self.node.catalog.read(|catalog| catalog.check_rename(&wanted))?;
        let mut response = ops::RenameTopicResponse::default();
        response.topics = changes.iter().map(renamed_topic).collect();
        response.effects = self.node.catalog.read(|catalog| settings::effects(catalog, &changes));
        response.effects.extend(changes.iter().filter_map(effect_on_locks));

        let may_lose_rights = self.authorizer.is_enforcing()
            && self.node.catalog.read(|catalog| settings::may_close_to_readers(catalog, &changes));
        let search = groups::Search { changes: &changes, may_lose_rights, finds_new_readers: request.dry_run };
        response.effects.extend(groups::effects(&self.node, context, search).await);
        if request.dry_run {
            return Ok(response);
        }

        if Consent::of(request.allow_data_loss) == Consent::Withheld {
            refuse_losses(&request.name, &response.effects)?;
        }
        let wanted = Rename { log_starts: self.log_starts(id).await, ..wanted };
        self.submit(context, wanted, &changes).await.map(|()| response)
    }

    /// A partition that no node reports counts as 0, so that a group rather reports a false loss than misses one.
    async fn log_starts(&self, id: TopicId) -> Vec<u64> {
        let states = replica_states::gather(&self.node, Some(id)).await.states;
        let end = states.values().filter(|state| state.log_start > 0).map(|state| state.partition + 1).max();
        (0..end.unwrap_or(0)).map(|partition| states.get(&(id, partition)).map_or(0, |it| it.log_start)).collect()
    }

    async fn submit(&self, context: &RequestContext, wanted: Rename, changes: &[NameChange]) -> Result<(), Refusal> {
        let mut audited = Changes::default();
        for change in changes {
            audited.replace("name", Some(&change.from), Some(&change.to));
        }

        let name = wanted.from.clone();
        let submit = self.node.catalog.submit(Command::RenameTopic(wanted));
        let outcome = self.authorizer.audit().record_changes(context, ("topic.rename", &name), audited, submit).await?;
        let Outcome::TopicAltered { id, changes } = outcome else {
            return Err(Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {outcome:?}")));
        };

        let is_applied = |catalog: &Catalog| catalog.topics().by_id(id).is_none_or(|it| it.changes.count() >= changes);
        self.node.catalog.wait_until(APPLIED_WAIT, is_applied).await;
        Ok(())
    }
}

fn refuse_losses(name: &str, effects: &[ops::RenameEffect]) -> Result<(), Refusal> {
    let guarded = Vec::from_iter(effects.iter().filter(|effect| effect.needs_consent));
    let mut losses = Vec::from_iter(guarded.iter().take(EFFECTS_NAMED_MAX).map(|effect| Loss::certain(&effect.text)));
    if guarded.len() > EFFECTS_NAMED_MAX {
        losses.push(Loss::certain(&format!("a dry run lists {} more", guarded.len() - EFFECTS_NAMED_MAX)));
    }
    loss::refuse(&format!("topic {name}"), &losses)
}

/// `busbar lock` creates its topic again under the old name, and finds every lock free there.
fn effect_on_locks(change: &NameChange) -> Option<ops::RenameEffect> {
    if change.from.as_str() != LOCKS_TOPIC {
        return None;
    }

    let text = "holders lose their locks, and the next `busbar lock` can start its command before theirs have stopped";
    let mut found = effect("topic", LOCKS_TOPIC, text.to_owned());
    found.needs_consent = true;
    Some(found)
}

fn renamed_topic(change: &NameChange) -> ops::RenamedTopic {
    let mut renamed = ops::RenamedTopic::default();
    renamed.name = change.from.to_string();
    renamed.new_name = change.to.to_string();
    renamed
}

fn effect(kind: &str, name: &str, text: String) -> ops::RenameEffect {
    let mut effect = ops::RenameEffect::default();
    effect.kind = kind.to_owned();
    effect.name = name.to_owned();
    effect.text = text;
    effect
}
