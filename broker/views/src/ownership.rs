//! Which topics own which, as the catalog records it.

use std::collections::BTreeMap;

use busbar_client::{Admin, ClientError, Staleness, ops};
use serde::Serialize;
use utoipa::ToSchema;

/// A topic whose records, or whose progress, another topic holds.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = TopicOwner)]
pub struct Owner {
    /// Null if the owner is deleted or unknown, or the caller may not see it.
    #[schema(required)]
    pub topic: Option<String>,
    /// What the owned topic holds: `dead_letters`, `journal`, `replays`, `replies` or `shadow`.
    pub role: &'static str,
    /// Whether the owned topic is renamed and deleted with this one.
    pub moves_with_it: bool,
}

/// A topic that another topic owns.
#[derive(Clone, Debug, Serialize)]
pub struct Owned {
    pub topic: String,
    /// What it holds: `dead_letters`, `journal`, `replays`, `replies` or `shadow`.
    pub role: &'static str,
    /// Whether it is renamed and deleted with its owner.
    pub moves_with_owner: bool,
}

/// Some rows of the table, by the owned topic's name.
pub struct Links(BTreeMap<String, Vec<ops::TopicLink>>);

impl Links {
    /// All links that the caller may see. An earlier read must have brought the node up to date.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn all(admin: &Admin) -> Result<Self, ClientError> {
        Staleness::allow(admin.topic_links()).await.map(Self::new)
    }

    /// Like [`Self::all`], for the links in which `topic` is the owner or is owned.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn of(admin: &Admin, topic: &str) -> Result<Self, ClientError> {
        Staleness::allow(admin.topic_links_of(topic)).await.map(Self::new)
    }

    fn new(links: Vec<ops::TopicLink>) -> Self {
        let mut by_topic = BTreeMap::<String, Vec<_>>::new();
        for link in links {
            by_topic.entry(link.topic.clone()).or_default().push(link);
        }
        Self(by_topic)
    }

    pub fn owners(&self, topic: &str) -> Vec<Owner> {
        let owner = |link: &ops::TopicLink| Owner {
            topic: Some(link.owner.clone()).filter(|name| !name.is_empty()),
            role: role_name(link.role()),
            moves_with_it: link.moves_with_owner,
        };
        let mut owners: Vec<Owner> = self.links_of(topic).map(owner).collect();
        // A link without an owner only says what the topic holds.
        let known: Vec<&str> = owners.iter().filter(|it| it.topic.is_some()).map(|it| it.role).collect();
        owners.retain(|it| it.topic.is_some() || !known.contains(&it.role));
        owners
    }

    pub fn owned_by(&self, owner: &str) -> Vec<Owned> {
        let owned = |link: &ops::TopicLink| Owned {
            topic: link.topic.clone(),
            role: role_name(link.role()),
            moves_with_owner: link.moves_with_owner,
        };
        self.0.values().flatten().filter(|link| link.owner == owner).map(owned).collect()
    }

    /// Whether a topic is renamed and deleted with one of `owners`, directly or not.
    pub fn moves_with_any(&self, topic: &str, owners: &[String]) -> bool {
        // Such an owner has a shorter name, so the search ends.
        let mut links = self.links_of(topic).filter(|link| link.moves_with_owner && link.owner.len() < topic.len());
        links.any(|link| owners.contains(&link.owner) || self.moves_with_any(&link.owner, owners))
    }

    pub fn holds_dead_letters(&self, topic: &str) -> bool {
        self.links_of(topic).any(|link| link.role() == ops::TopicRole::DeadLetters)
    }

    /// Whether a topic holds dead letters, their replays, or a journal.
    pub fn serves_dead_letters(&self, topic: &str) -> bool {
        use ops::TopicRole::{DeadLetters, Journal, Replays};
        self.links_of(topic).any(|link| matches!(link.role(), DeadLetters | Journal | Replays))
    }

    fn links_of(&self, topic: &str) -> std::slice::Iter<'_, ops::TopicLink> {
        self.0.get(topic).map(Vec::as_slice).unwrap_or_default().iter()
    }
}

impl Owner {
    /// As in `dead letters of orders`.
    pub fn text(&self) -> String {
        let role = self.role.replace('_', " ");
        match &self.topic {
            Some(topic) => format!("{role} of {topic}"),
            None => role,
        }
    }
}

fn role_name(role: ops::TopicRole) -> &'static str {
    match role {
        ops::TopicRole::DeadLetters => "dead_letters",
        ops::TopicRole::Journal => "journal",
        ops::TopicRole::Replays => "replays",
        ops::TopicRole::Replies => "replies",
        ops::TopicRole::Shadow => "shadow",
        _ => "unknown",
    }
}
