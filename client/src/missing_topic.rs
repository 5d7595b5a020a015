//! Creates a topic that an application needs, unless it exists, and compares an existing one with what is stated.

use std::sync::Arc;

use busbar_proto::{
    Reason, Refusal, limits, ops,
    topic_configs::{MAX_MESSAGE_BYTES, REMOTE_STORAGE, RETENTION_BYTES, RETENTION_GROUPS, RETENTION_MS, group_list},
    v1,
};
use futures::future::BoxFuture;

use crate::{
    admin::{Admin, Cleanup, Durability, TopicOptions},
    cluster::{Cluster, nodes_request},
    error::ClientError,
    resilience::RETRY_BACKOFF,
};

const CLEANUP_POLICY: &str = "cleanup.policy";

pub(crate) async fn metadata(cluster: &Cluster, topic: &str) -> Result<v1::MetadataResponse, ClientError> {
    let request = v1::MetadataRequest { topics: vec![topic.to_owned()] };
    cluster.ask("read the topic's metadata", &request).await
}

/// Whether a topic exists. Callers ask first, so that a principal needs no right to create a topic that exists.
pub(crate) async fn exists(cluster: &Cluster, name: &str) -> Result<bool, ClientError> {
    Ok(find(cluster, name).await?.is_some())
}

async fn find(cluster: &Cluster, name: &str) -> Result<Option<v1::Topic>, ClientError> {
    match metadata(cluster, name).await {
        Ok(found) => Ok(found.topics.into_iter().find(|topic| topic.name == name)),
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Creates a topic for dead letters, replies or a journal, unless another client was first.
pub(crate) async fn create_derived(cluster: &Cluster, name: &str, options: &TopicOptions) -> Result<(), ClientError> {
    let mut request = options.to_request(name.to_owned());
    // The origin decides whether such a topic is uploaded. The default would upload what has opted out of the backup.
    // This entry also tells the broker that no user has chosen the retention.
    request.stated.push(REMOTE_STORAGE.to_owned());
    create(cluster, &request, options.expected_replicas()).await.map(drop)
}

/// Returns false if another client has created the topic first. While the client waits for its cluster, the call also
/// waits for nodes that are down or have not joined yet.
async fn create(
    cluster: &Cluster,
    request: &ops::CreateTopicWithDefaultsRequest,
    replicas: u32,
) -> Result<bool, ClientError> {
    let mut backoff = RETRY_BACKOFF;
    loop {
        let error = match cluster.change("create the topic", request).await {
            Ok(_) => return Ok(true),
            Err(error) if error.reason() == Some(Reason::TopicExists) => return Ok(false),
            Err(error) => error,
        };

        // A refusal for too few nodes has no error code of its own.
        let is_about_nodes = error.reason() == Some(Reason::FailedPrecondition) && error.error_code().is_none();
        if !is_about_nodes || cluster.env.now() >= cluster.waits_until {
            return Err(error);
        }

        // Waiting is useless if all nodes have joined and are still too few. The application's list of servers tells
        // how many to expect, because a cluster's first node can't know that others are coming.
        let nodes = count_nodes(cluster).await?;
        let have_all_joined = nodes >= cluster.listed_servers();
        if have_all_joined && nodes < replicas as usize {
            return Err(error);
        }

        if backoff.failures() == 0 {
            let topic = request.create.as_ref().and_then(|create| create.topic.as_ref());
            tracing::warn!(topic = topic.map(|topic| topic.name.as_str()), %error, "waiting for the nodes of a new topic");
        }

        let resume = cluster.env.now() + backoff.next_jittered(cluster.env.random(), None);
        crate::time::sleep_until(resume.min(cluster.waits_until)).await;
    }
}

/// Asks a broker, because the client's own list may date from before the cluster was formed.
async fn count_nodes(cluster: &Cluster) -> Result<usize, ClientError> {
    let request = nodes_request();
    let response = cluster.ask("list the nodes", &request).await?;
    Ok(response.nodes.len())
}

/// See [`Client::ensure_topic`](crate::Client::ensure_topic).
pub(crate) fn ensure<'a>(
    cluster: &'a Arc<Cluster>,
    name: &'a str,
    options: &'a TopicOptions,
) -> BoxFuture<'a, Result<bool, ClientError>> {
    Box::pin(async move {
        group_list(&options.retention_groups)?;
        let mut found = find(cluster, name).await?;
        if found.is_none() && create_to_fit(cluster, name, options).await? {
            return Ok(true);
        }

        // Another client may have been first, and the nodes learn of its topic at different times.
        let deadline = cluster.env.now() + cluster.request_timeout;
        let mut backoff = RETRY_BACKOFF;
        while found.is_none() && cluster.env.now() < deadline {
            crate::time::sleep(backoff.next_jittered(cluster.env.random(), None)).await;
            found = find(cluster, name).await?;
        }
        let gone = || Refusal::new(Reason::UnknownTopic, format!("topic {name:?} existed, but can't be found"));
        let topic = found.ok_or_else(|| ClientError::Refused(gone()))?;

        check_cleanup(&topic, options)?;
        check_key_index(&topic, options)?;
        log_differences(&topic, options);
        log_other_configs(cluster, name, options).await;
        Ok(false)
    })
}

/// Creates the topic, with one replica if the cluster has one node and the client knows of no other server.
async fn create_to_fit(cluster: &Cluster, name: &str, options: &TopicOptions) -> Result<bool, ClientError> {
    // The wanted replicas are tried first, because only the broker knows whether it expects peers. A broker that
    // expects peers refuses with a retryable reason.
    let replicas = options.expected_replicas();
    let created = create(cluster, &options.to_request(name.to_owned()), replicas).await;
    let is_refused = created.as_ref().is_err_and(|error| error.reason() == Some(Reason::FailedPrecondition));
    let may_settle = is_refused && replicas > 1 && cluster.listed_servers() == 1;
    if !may_settle || count_nodes(cluster).await? > 1 {
        return created;
    }

    tracing::info!(topic = name, "the topic gets one replica, because the cluster has one node");
    let single = TopicOptions { replicas: 1, ..options.clone() };
    create(cluster, &single.to_request(name.to_owned()), 1).await
}

/// A program that relies on one cleanup loses records, or its table, under another.
fn check_cleanup(topic: &v1::Topic, options: &TopicOptions) -> Result<(), ClientError> {
    let policy = options.configs.get(CLEANUP_POLICY);
    let stated = match policy.map(|policy| (policy.contains("compact"), policy.contains("delete"))) {
        None => options.cleanup,
        Some((true, true)) => Cleanup::Both,
        Some((true, false)) => Cleanup::Compact,
        Some((false, _)) => Cleanup::Delete,
    };
    let actual = match topic.config.unwrap_or_default().cleanup() {
        v1::Cleanup::Compact => Cleanup::Compact,
        v1::Cleanup::Both => Cleanup::Both,
        _ => Cleanup::Delete,
    };
    if stated == Cleanup::Unstated || stated == actual {
        return Ok(());
    }

    let name = &topic.name;
    let change = |policy: &str| {
        format!(", or change this one with `busbar topic config {name} --set {CLEANUP_POLICY}={policy}`")
    };
    // Only a topic that is not compacted and has no key index moves records to the bucket, and must then stay so.
    let proviso = if actual == Cleanup::Delete && !topic.key_index { " unless it has remote storage" } else { "" };
    let remedy = match stated {
        Cleanup::Compact => change("compact") + proviso,
        Cleanup::Both => change("compact,delete") + proviso,
        _ if topic.key_index => ", because one with a key index must stay compacted".to_owned(),
        _ => change("delete"),
    };
    let message =
        format!("topic {name:?} exists with the cleanup {actual:?}, not {stated:?}: use another topic{remedy}");
    Err(ClientError::Refused(Refusal::new(Reason::FailedPrecondition, message)))
}

/// Without the index, a program would fail only at its first read by key, and its timers could not be cancelled.
fn check_key_index(topic: &v1::Topic, options: &TopicOptions) -> Result<(), ClientError> {
    if topic.key_index || !options.states_key_index() {
        return Ok(());
    }

    let name = &topic.name;
    let message = format!(
        "topic {name:?} exists without a key index: use another topic, or make one from this with \
         `busbar topic copy {name} NEW --key-index`"
    );
    Err(ClientError::Refused(Refusal::new(Reason::FailedPrecondition, message)))
}

fn log_differences(topic: &v1::Topic, options: &TopicOptions) {
    let config = topic.config.unwrap_or_default();
    let partitions = topic.partitions.len() as u64;
    let (retention_ms, retention_bytes) = options.wanted_retention();
    let batch_bytes = |bytes: u32| u64::from(if bytes == 0 { limits::BATCH_BYTES_DEFAULT } else { bytes });
    // A config overrides its field, and is compared with the other configs.
    let unless_set = |name: &str, field: Option<u64>| field.filter(|_| !options.configs.contains_key(name));
    let max_batch_bytes = unless_set(MAX_MESSAGE_BYTES, options.max_batch_bytes.map(batch_bytes));
    let numbers = [
        // An operator may have grown the topic.
        ("partitions", Some(u64::from(options.partitions)).filter(|stated| *stated > partitions), partitions),
        ("replicas", Some(u64::from(options.replicas)).filter(|stated| *stated > 0), u64::from(config.replicas)),
        ("retention_ms", unless_set(RETENTION_MS, retention_ms), config.retention_ms),
        ("retention_bytes", unless_set(RETENTION_BYTES, retention_bytes), config.retention_bytes),
        ("max_batch_bytes", max_batch_bytes, batch_bytes(config.max_batch_bytes)),
    ];

    let text = |number: u64| if number == 0 { "unlimited".to_owned() } else { number.to_string() };
    for (setting, stated, actual) in numbers {
        if let Some(stated) = stated {
            log_if_different(&topic.name, setting, &text(stated), &text(actual));
        }
    }

    // Fsync is the default, so the options don't show whether the program has stated it.
    if options.durability != Durability::default() {
        log_if_different(&topic.name, "durability", options.durability.as_str(), Durability::of(&config).as_str());
    } else if Durability::of(&config) == Durability::Replicated {
        tracing::warn!(
            topic = topic.name.as_str(),
            "the topic exists, and acknowledges records before their fsync: state Durability::Replicated to accept that"
        );
    }
}

async fn log_other_configs(cluster: &Arc<Cluster>, topic: &str, options: &TopicOptions) {
    let configs = options.all_configs();
    if configs.is_empty() {
        return;
    }
    match Admin::new(cluster.clone()).topic_configs().describe(topic).await {
        Ok(entries) => {
            for entry in entries.iter().filter(|entry| entry.name != CLEANUP_POLICY) {
                if let Some(stated) = configs.get(&entry.name) {
                    log_if_different(topic, &entry.name, stated, &entry.value);
                }
            }
            // Busbar's own configs are listed only if they are set.
            if let Some(stated) = configs.get(RETENTION_GROUPS)
                && entries.iter().all(|entry| entry.name != RETENTION_GROUPS)
            {
                log_if_different(topic, RETENTION_GROUPS, stated, "");
            }
        }
        Err(error) => tracing::warn!(topic, %error, "can't compare the topic's configs with the stated ones"),
    }
}

fn log_if_different(topic: &str, setting: &str, stated: &str, actual: &str) {
    if stated != actual {
        tracing::warn!(
            topic,
            setting,
            stated,
            actual,
            "the topic exists, and keeps a setting other than the stated one"
        );
    }
}
