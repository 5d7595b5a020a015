//! The section `queues` of a settings file: its export, and the steps that apply it. No step touches a queue's offsets
//! or leases.

use std::collections::BTreeMap;

use busbar_machine::catalog::{Access, Catalog};
use busbar_proto::{GroupName, Refusal};

use super::{
    file::{Configs, OtherConfigs, joined, mapping},
    invalid,
    plan::{Action, Listing, Plan, describe, within},
    units::{Time, parse_time, time_text},
};
use crate::{
    queue::settings::{self as names, Key},
    service::{queues::configure, validate},
};

/// The words for no dead-letter topic. Helm and other tools of YAML 1.1 turn the first into the second.
const OFF: [&str; 2] = ["off", "false"];
/// Words that look like a switch, but that are read as the name of a dead-letter topic.
const SWITCH_LIKE: [&str; 9] = ["no", "n", "none", "disabled", "yes", "y", "on", "true", "enabled"];

mapping! {
    /// All the settings of a queue. What is left out returns to its default.
    QueueSpec {
        /// Whether a record is leased only once the previous one with its key is done.
        key_order: bool,
        /// How long a worker may hold a record.
        lease: Time,
        /// The deliveries after which a record is given up; 0 is no limit.
        max_deliveries: u32,
        /// How long an outage of the workers makes no dead letters; 0s is off.
        outage_grace: Time,
        /// The delay before the first redelivery. It doubles with each one.
        backoff: Time,
        /// The longest delay before a redelivery.
        backoff_max: Time,
        /// The topic for records that are given up, where {topic} stands for their own; off drops them.
        #[schemars(extend("type" = ["string", "boolean"]))]
        dead_letter: String,
        /// Where the queue starts in a partition without an offset: earliest, latest, or an age such as 15m.
        from: String,
        /// The most records of a partition that are read and not done.
        window: u32,
        configs: OtherConfigs,
    }
}

impl QueueSpec {
    fn of(mut texts: Configs) -> Self {
        // A topic that is named like a switch stays among the other configs.
        let is_word =
            texts.get(names::DEAD_LETTER_TOPIC).is_some_and(|topic| is_off(topic) || looks_like_switch(topic));
        let dead_letter = if is_word { None } else { texts.remove(names::DEAD_LETTER_TOPIC) };
        Self {
            key_order: texts.remove(names::KEY_ORDER).map(|text| text == "true"),
            lease: texts.remove(names::LEASE).map(Time::from_config),
            max_deliveries: texts.remove(names::DELIVERIES).and_then(|text| text.parse().ok()),
            outage_grace: texts.remove(names::OUTAGE_GRACE).map(Time::from_config),
            backoff: texts.remove(names::BACKOFF).map(Time::from_config),
            backoff_max: texts.remove(names::BACKOFF_MAX).map(Time::from_config),
            dead_letter: dead_letter.map(|topic| if topic.is_empty() { OFF[0].to_owned() } else { topic }),
            from: texts.remove(names::START).map(|start| age_text(&start).unwrap_or(start)),
            window: texts.remove(names::WINDOW).and_then(|text| text.parse().ok()),
            configs: OtherConfigs::unless_empty(texts),
        }
    }

    /// The checked settings, in the form in which the catalog stores them.
    fn to_texts(&self) -> Result<Configs, Refusal> {
        let dead_letter = self.dead_letter.clone().map(|topic| if is_off(&topic) { String::new() } else { topic });
        let own = [
            (names::KEY_ORDER, self.key_order.map(|is_on| is_on.to_string())),
            (names::LEASE, self.lease.map(Time::to_config)),
            (names::DELIVERIES, self.max_deliveries.map(|count| count.to_string())),
            (names::OUTAGE_GRACE, self.outage_grace.map(Time::to_config)),
            (names::BACKOFF, self.backoff.map(Time::to_config)),
            (names::BACKOFF_MAX, self.backoff_max.map(Time::to_config)),
            (names::DEAD_LETTER_TOPIC, dead_letter),
            (names::START, self.from.clone().map(|from| parse_time(&from).map_or(from, start_at_age))),
            (names::WINDOW, self.window.map(|count| count.to_string())),
        ];

        let mut texts = joined(&own, self.configs.as_ref())?;
        for (name, text) in &mut texts {
            let unknown = || invalid(format!("a queue has no setting {}", validate::quoted(name)));
            *text = Key::find(name).ok_or_else(unknown)?.check(text)?;
        }
        Ok(texts)
    }
}

fn is_off(text: &str) -> bool {
    OFF.iter().any(|word| word.eq_ignore_ascii_case(text))
}

pub(super) fn looks_like_switch(text: &str) -> bool {
    SWITCH_LIKE.iter().any(|word| word.eq_ignore_ascii_case(text))
}

fn start_at_age(ms: u64) -> String {
    format!("by_duration:PT{}S", ms as f64 / 1000.0)
}

/// The age from which [`start_at_age`] makes exactly this text.
fn age_text(start: &str) -> Option<String> {
    let ms = parse_time(&start.strip_prefix("by_duration:PT")?.to_ascii_lowercase()).ok()?;
    (start_at_age(ms) == start).then(|| time_text(ms))
}

/// A queue's settings, without what the brokers note beside them.
fn stored(catalog: &Catalog, group: &str) -> Configs {
    let mut texts = catalog.entity_configs().queues().get(group).cloned().unwrap_or_default();
    texts.retain(|name, _| Key::find(name).is_some());
    texts
}

pub(super) fn export(catalog: &Catalog) -> BTreeMap<String, QueueSpec> {
    // Settings that workers have stored implicitly are deleted with their queue. Applied from a file, they would stay
    // for good, so they are not exported.
    let chosen = catalog.entity_configs().queues().iter().filter(|(_, texts)| !names::are_implicit(texts));
    let all = chosen.map(|(group, _)| (group.clone(), stored(catalog, group)));
    all.filter(|(_, texts)| !texts.is_empty()).map(|(group, texts)| (group, QueueSpec::of(texts))).collect()
}

pub(super) async fn plan(plan: &mut Plan<'_>, wanted: &BTreeMap<String, QueueSpec>) -> Result<(), Refusal> {
    let mut wanted = wanted.clone();
    for group in export(&plan.catalog).into_keys() {
        if !wanted.contains_key(&group) && plan.prunes(&format!("queue {group}")) {
            wanted.insert(group, QueueSpec::default());
        }
    }

    for (group, spec) in &wanted {
        let subject = format!("queue {group}");
        plan_one(plan, &subject, group, spec).await.map_err(within(&subject))?;
    }
    Ok(())
}

/// Adds a step if a queue's settings differ from `spec`. The step is validated, and tried on the plan's copy of the
/// catalog, which also gives the settings for its description.
async fn plan_one(plan: &mut Plan<'_>, subject: &str, name: &str, spec: &QueueSpec) -> Result<(), Refusal> {
    let group = validate::group_name(name)?;
    let before = stored(&plan.catalog, name);
    let wanted = spec.to_texts()?;
    let mut edits = plan.edits(subject, &before, &wanted, Listing::Whole);

    let mut note = None;
    // Dead letters are written as the principal that chose their topic. If that principal is gone, setting the
    // same topic again makes the caller the chooser.
    if let Some(topic) = wanted.get(names::DEAD_LETTER_TOPIC).filter(|topic| !topic.is_empty())
        && let Some(chooser) = lost_chooser(plan, name)
    {
        edits.insert(names::DEAD_LETTER_TOPIC.to_owned(), Some(topic.clone()));
        note = Some(format!("dead letters are stored with your rights, because '{chooser}' has none any more"));
    }
    if edits.is_empty() {
        return Ok(());
    }

    let validate_only = true;
    plan.broker.queue_admin.set_settings(plan.context, &group, edits.clone(), validate_only).await?;
    plan.rehearse(configure(&group, edits.clone())).await?;

    let after = stored(&plan.catalog, name);
    let mut loss = loss(&before, &after);
    // A program or a command may have set the key order, of which the file's author need not know.
    let had_key_order = value_or_default(&before, names::KEY_ORDER) == "true";
    if loss.is_empty() && had_key_order && !wanted.contains_key(names::KEY_ORDER) && !plan.prunes {
        loss = "the records of a key lose their order, because the entry lacks `key_order`; state it as true or false";
    }
    let mut change = describe(subject, Some(&QueueSpec::of(before)), Some(&QueueSpec::of(after)));
    change.loss = loss.to_owned();
    change.notes.extend(note);
    plan.push(Action::SetQueue(group, edits), change);
    Ok(())
}

/// Who chose a queue's dead-letter topic, if that principal is gone. Dead letters may then go to the default topic,
/// although the setting matches the file.
fn lost_chooser(plan: &Plan<'_>, group: &str) -> Option<String> {
    let group = GroupName::from_free_text(group).ok()?;
    let chooser = names::Settings::of(plan.catalog.entity_configs(), &group).chooser()?;
    let requester = chooser.requester();
    let authorizer = &plan.broker.authorizer;
    // One of `security.admins` needs neither a user nor a rule.
    let is_lost = authorizer.is_gone(requester) && authorizer.require_principal(requester, Access::Admin).is_err();
    (is_lost && requester.principal != plan.context.caller.principal()).then(|| requester.principal.to_owned())
}

/// How a change makes a queue drop records that it would have delivered or kept; empty if it does not.
fn loss(before: &Configs, after: &Configs) -> &'static str {
    if !keeps_dead_letters(after) {
        let gives_up_sooner = deliveries_max(after) < deliveries_max(before);
        if keeps_dead_letters(before) || gives_up_sooner {
            return "records that are given up are not copied to a dead-letter topic";
        }
    }
    if keeps_expired(before) && !keeps_expired(after) {
        return "records that expire are dropped";
    }
    ""
}

fn keeps_dead_letters(texts: &Configs) -> bool {
    !value_or_default(texts, names::DEAD_LETTER_TOPIC).is_empty()
        && value_or_default(texts, names::DEAD_LETTER_COPY) == "true"
}

fn keeps_expired(texts: &Configs) -> bool {
    keeps_dead_letters(texts) && value_or_default(texts, names::DEAD_LETTER_EXPIRED) == "true"
}

/// The limit on a record's deliveries. A setting of 0 is no limit.
fn deliveries_max(texts: &Configs) -> u32 {
    match value_or_default(texts, names::DELIVERIES).parse::<u32>() {
        Ok(0) | Err(_) => u32::MAX,
        Ok(count) => count,
    }
}

fn value_or_default<'a>(texts: &'a Configs, name: &str) -> &'a str {
    match texts.get(name) {
        Some(text) => text.as_str(),
        None => Key::find(name).map_or("", |key| key.default),
    }
}
