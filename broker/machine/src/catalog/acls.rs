//! Access control rules, and the decision that they give for a request.

/// What a principal asks to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access<'a> {
    /// Publish to a topic.
    Publish(&'a str),
    /// Read the records of a topic.
    Subscribe(&'a str),
    /// See a topic's name, settings and state.
    DescribeTopic(&'a str),
    /// Create, change and delete a topic.
    ManageTopic(&'a str),
    /// See, join, reset and delete a consumer group.
    Group(&'a str),
    /// Claim a producer name.
    Producer(&'a str),
    /// See the state of the cluster and its metrics.
    Monitor,
    /// Change the cluster, its users, ACLs and policies.
    Admin,
}
