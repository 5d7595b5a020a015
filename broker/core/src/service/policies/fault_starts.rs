//! Decides when the fault of a new version of a policy starts. Pure.
//!
//! Invariant: a fault starts when its section is added or changed, or when a caller asks for a restart. So neither a
//! repeated deployment, nor a change of another key, nor a rollback injects an expired fault again.
//!
//! The proposer writes the start into the stored document, which apply does not interpret.

use busbar_machine::catalog::{Policies, PolicyAction, PolicyDocument, PolicyVersion};
use busbar_proto::{
    Reason, Refusal, ops,
    policy::{Fault, Policy},
    time::time_text,
};

/// Whether the outcome of [`fix`] can depend on the policies in force.
pub(super) fn is_concerned(action: &PolicyAction) -> bool {
    match action {
        PolicyAction::Apply(documents) => documents.iter().any(|document| fault_of(document).is_some()),
        PolicyAction::Rollback { .. } => true,
        PolicyAction::Delete { .. } => false,
    }
}

/// The action, with the start of each fault.
pub(super) fn fix(
    action: PolicyAction,
    policies: &Policies,
    restarts: bool,
    now_ms: i64,
) -> Result<PolicyAction, Refusal> {
    let applies_fault = matches!(action, PolicyAction::Apply(_)) && is_concerned(&action);
    if restarts && !applies_fault {
        let message = "there is no fault to restart: apply a document that has the section `fault`";
        return Err(Refusal::new(Reason::InvalidArgument, message));
    }

    match action {
        PolicyAction::Apply(mut documents) => {
            for document in &mut documents {
                let current = policies.in_force().find(|current| current.document.name == document.name);
                let continued = current.filter(|_| !restarts).map(|current| &**current);
                set_start(document, continued, now_ms);
            }
            Ok(PolicyAction::Apply(documents))
        }
        PolicyAction::Rollback { name, to } => {
            // Apply copies the document as it is. One from before 0.8.0 has no start, and would count from the copy.
            let lacks_start = |it: &PolicyDocument| fault_of(it).is_some() && it.fault_start_ms().is_none();
            let target = policies.rollback_target(&name, to).ok().filter(|target| lacks_start(&target.document));
            let Some(target) = target else { return Ok(PolicyAction::Rollback { name, to }) };

            let mut document = target.document.clone();
            document.set_fault_start(target.fault_start_ms());
            Ok(PolicyAction::Apply(vec![document]))
        }
        deletion @ PolicyAction::Delete { .. } => Ok(deletion),
    }
}

fn set_start(document: &mut PolicyDocument, current: Option<&PolicyVersion>, now_ms: i64) {
    let Some(fault) = fault_of(document) else { return };
    let same = current.filter(|current| fault_of(&current.document).as_ref() == Some(&fault));
    document.set_fault_start(same.map_or(now_ms, PolicyVersion::fault_start_ms));
}

fn fault_of(document: &PolicyDocument) -> Option<Fault> {
    Policy::from_json(&document.json).ok()?.fault
}

/// Says that a version's fault does not act, for a caller who may have applied it in order to repeat a drill.
pub(super) fn expiry_warning(policy: &Policy, version: &ops::PolicyVersion, now_ms: i64) -> Option<String> {
    let end_ms = policy.fault.as_ref()?.expires_at_ms(version.fault_started_at_ms?);
    if now_ms < end_ms {
        return None;
    }
    Some(format!(
        "policy {}: its fault expired at {}. To run it again, use `busbar policy apply --restart-fault`",
        policy.name,
        time_text(end_ms)
    ))
}

#[cfg(test)]
mod tests {
    use busbar_machine::catalog::{Catalog, Command, PolicyCommand};

    use super::*;
    use crate::service::policies::document;

    const DRILL: &str = "{name: p, timeouts: {delivery: 1m}, fault: {delay: 1s, expires_after: 5s}}";

    fn apply(text: &str) -> PolicyAction {
        PolicyAction::Apply(document::read(text.as_bytes()).unwrap())
    }

    fn rollback(to: u64) -> PolicyAction {
        PolicyAction::Rollback { name: "p".to_owned(), to: Some(to) }
    }

    fn store(catalog: &mut Catalog, action: PolicyAction, now_ms: i64) {
        let number = now_ms.unsigned_abs();
        let command = PolicyCommand { number, author: "a".to_owned(), now_ms, expected_version: None, action };
        catalog.apply(Command::Policies(command)).into_result().map(drop).unwrap();
    }

    /// Returns the version in force, and the start of its fault.
    fn run(catalog: &mut Catalog, action: PolicyAction, restarts: bool, now_ms: i64) -> (u64, i64) {
        let action = fix(action, catalog.policies(), restarts, now_ms).unwrap();
        store(catalog, action, now_ms);
        let active = &catalog.policies().active().policies()[0];
        (active.id.version, active.applied_at_ms)
    }

    #[test]
    fn only_a_changed_section_or_a_restart_starts_a_fault() {
        let mut catalog = Catalog::new();
        for (action, restarts, now_ms, want) in [
            (apply(DRILL), false, 1_000, (1, 1_000)),
            (apply(DRILL), false, 2_000, (1, 1_000)),
            (apply(DRILL), false, 10_000, (1, 1_000)),
            (apply(&DRILL.replace("1m", "2m")), false, 20_000, (2, 1_000)),
            (rollback(1), false, 30_000, (3, 1_000)),
            (apply(DRILL), true, 40_000, (4, 40_000)),
            (apply(DRILL), false, 50_000, (4, 40_000)),
            (apply(&DRILL.replace("5s", "6s")), false, 60_000, (5, 60_000)),
        ] {
            assert_eq!(run(&mut catalog, action, restarts, now_ms), want, "at {now_ms}");
        }

        // The start outlasts the history.
        for minutes in 3..20 {
            let edited = apply(&DRILL.replace("5s", "6s").replace("1m", &format!("{minutes}m")));
            assert_eq!(run(&mut catalog, edited, false, 70_000 + minutes).1, 60_000);
        }
    }

    #[test]
    fn the_fault_of_a_document_without_a_start_stays_expired() {
        for action in [apply(DRILL), rollback(1)] {
            let mut released = document::read(DRILL.as_bytes()).unwrap();
            released[0].footprint.expires_after_ms = Some(5_000);
            let mut catalog = Catalog::new();
            store(&mut catalog, PolicyAction::Apply(released), 1_000);

            assert_eq!(run(&mut catalog, action, false, 10_000), (2, 1_000));
            assert_eq!(run(&mut catalog, apply(DRILL), false, 20_000), (2, 1_000));
        }
    }

    #[test]
    fn a_restart_needs_a_document_with_a_fault() {
        for action in [apply("name: p"), rollback(1), PolicyAction::Delete { name: "p".to_owned() }] {
            let refusal = fix(action, &Policies::default(), true, 0).unwrap_err();
            assert!(refusal.message.contains("no fault to restart"), "{refusal}");
        }
    }
}
