//! The entry point: a [`Client`] connects to a cluster and creates producers, consumers and the admin handle.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use busbar_proto::{TopicSelection, ops};
use futures::future::BoxFuture;

use crate::{
    admin::{Admin, TopicOptions, monitoring::Monitoring, users::Users},
    cluster::{
        Cluster, address, connect,
        name::{self, ClientName},
        pool::Pool,
        rack::{self, Rack},
        reachability::ConnectionWatch,
        tls::{Pem, TlsOptions},
        token_source::TokenSource,
        tokens::Tokens,
        watch::TopicSet,
    },
    consumer::{ConsumedRecord, ConsumerBuilder, MultiConsumerBuilder, lookup},
    error::{ClientError, LookupError},
    group::GroupBuilder,
    keys::{KeyTopics, Keys},
    missing_topic,
    patterns::{
        dead_letters::DeadLetters,
        outbox::{OutboxStore, RelayBuilder},
        request::{Replier, RequesterBuilder, ResponderBuilder},
        shadow::ShadowBuilder,
    },
    producer::{MultiTopicProducerBuilder, ProducerBuilder},
    queue::Queue,
    runtime::{
        env::{Env, FAR},
        task::Tasks,
    },
    table::TableBuilder,
    target::{self, Credentials, Flags, Target},
    transactional::TransactionalProducerBuilder,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to a cluster, through the given nodes and all others that it discovers.
///
/// Cheap to clone; clones share connections. Producers and consumers keep working after the client is dropped.
///
/// ```no_run
/// # async fn example() -> Result<(), busbar_client::ClientError> {
/// use busbar_client::Client;
///
/// let client = Client::connect("127.0.0.1:7400,127.0.0.1:7401").await?;
/// println!("{}", client.admin().describe_cluster().await?.cluster);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) cluster: Arc<Cluster>,
    key_topics: Arc<KeyTopics>,
}

impl Client {
    fn new(cluster: Arc<Cluster>) -> Self {
        Self { key_topics: Arc::new(KeyTopics::new(cluster.clone())), cluster }
    }

    /// Connects to a cluster through a comma-separated list of `host:port`; any of its nodes will do.
    ///
    /// # Errors
    /// The list is invalid, or no broker responds.
    pub async fn connect(servers: impl Into<String>) -> Result<Self, ClientError> {
        Self::builder().servers(servers).build().await
    }

    /// Connects to the cluster that the `busbar` command would use, with the same credentials, and logs where they come
    /// from. The first of these names the cluster:
    ///
    /// 1. `BUSBAR_SERVER`.
    /// 2. The context in `BUSBAR_CONTEXT`, or else the current one of `busbar context use`.
    /// 3. The local cluster that `busbar dev up` runs in this directory.
    /// 4. `127.0.0.1:7400`, `7401` and `7402`.
    ///
    /// `BUSBAR_TOKEN`, `BUSBAR_TLS_CA`, `BUSBAR_TLS_CERT` and `BUSBAR_TLS_KEY` take precedence over a context's
    /// credentials. Steps 2 and 3 need the feature `contexts`. For other options, see [`ClientBuilder::with_environment`].
    ///
    /// # Errors
    /// As [`ClientBuilder::build`]. [`ClientError::Environment`] if the context or the credentials can't be read, or if
    /// there are contexts but neither their feature nor `BUSBAR_SERVER`.
    pub async fn from_env() -> Result<Self, ClientError> {
        Self::builder().with_environment().build().await
    }

    /// Connects with options.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// The id of the cluster. Unlike the name, it differs between two clusters even if one has replaced the other. The
    /// client uses only nodes with this id. `None` while the cluster is forming, or if its brokers do not report one.
    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster.pool.pin.id()
    }

    /// Tells whether any broker responds, and when that changes. Outages are also logged.
    pub fn connection(&self) -> ConnectionWatch {
        self.cluster.pool.reachability.watch()
    }

    /// The principal that the cluster knows this client as, and how it was authenticated.
    ///
    /// # Errors
    /// The credentials are refused, or no broker responds.
    pub async fn whoami(&self) -> Result<ops::WhoAmIResponse, ClientError> {
        Users::new(self.cluster.clone()).whoami().await
    }

    /// Like [`Admin::create_topic`], unless the topic exists. Returns whether this call created the topic. An existing
    /// topic keeps its settings, and each that differs from a stated one is logged. It may have more partitions.
    ///
    /// In a cluster of one node, a new topic gets one replica, so that the same program runs on a laptop. That never
    /// happens if the node expects peers, or the client lists several servers. The call waits for those during
    /// [`ClientBuilder::wait_for_cluster`].
    ///
    /// # Errors
    /// As [`Admin::create_topic`]. The topic exists with another cleanup than the stated one.
    pub async fn ensure_topic(&self, name: impl Into<String>, options: TopicOptions) -> Result<bool, ClientError> {
        let name = name.into();
        connect::while_waiting(&self.cluster, || missing_topic::ensure(&self.cluster, &name, &options)).await
    }

    /// A producer for a topic.
    pub fn producer(&self, topic: impl Into<String>) -> ProducerBuilder {
        ProducerBuilder::new(self.cluster.clone(), topic.into()).for_application()
    }

    /// A producer for any topic, with one buffer and one `flush`.
    ///
    /// If a topic is deleted, its waiting records fail. Later records go to a new topic of that name.
    pub fn multi_topic_producer(&self) -> MultiTopicProducerBuilder {
        MultiTopicProducerBuilder::new(self.cluster.clone())
    }

    /// A producer that sends to any topics, and acknowledges received records, in transactions.
    pub fn transactional_producer(&self) -> TransactionalProducerBuilder {
        TransactionalProducerBuilder::new(self.cluster.clone())
    }

    /// A consumer of a topic.
    pub fn consumer(&self, topic: impl Into<String>) -> ConsumerBuilder {
        ConsumerBuilder::new(self.cluster.clone(), topic.into()).preferring_rack()
    }

    /// A consumer of several topics, by name or by a pattern such as `orders.*`.
    pub fn multi_consumer(&self, topics: impl IntoIterator<Item = impl Into<String>>) -> MultiConsumerBuilder {
        MultiConsumerBuilder::new(self.cluster.clone(), topics.into_iter().map(Into::into).collect())
    }

    /// The topics that the patterns among `topics` match now, in alphabetical order. Named topics are not returned.
    ///
    /// # Errors
    /// A pattern is invalid, or no broker responds.
    pub async fn matching_topics(
        &self,
        topics: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Vec<String>, ClientError> {
        let topics: Vec<String> = topics.into_iter().map(Into::into).collect();
        let set = TopicSet::open(&self.cluster, &TopicSelection::parse(&topics)?).await?;
        let mut names: Vec<String> = set.iter().flat_map(|set| set.topics()).map(|it| it.name.to_string()).collect();
        names.sort();
        Ok(names)
    }

    /// The readable topics that the patterns among `topics` leave out although their names match, such as those for
    /// dead letters and replies.
    ///
    /// # Errors
    /// As [`Self::matching_topics`].
    pub async fn hidden_topics(
        &self,
        topics: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Vec<String>, ClientError> {
        let topics: Vec<String> = topics.into_iter().map(Into::into).collect();
        let set = TopicSet::open(&self.cluster, &TopicSelection::parse(&topics)?).await?;
        Ok(set.map(|set| set.hidden.clone()).unwrap_or_default())
    }

    /// The record at an offset, or `None` if readers get none there: the offset is not written yet, its record was
    /// removed or aborted, it is a transaction's marker, or an open transaction holds it back. [`Admin::why`] tells which.
    ///
    /// # Errors
    /// The topic or the partition does not exist, or can't be read within the request timeout.
    pub async fn record(
        &self,
        topic: impl Into<String>,
        partition: u32,
        offset: u64,
    ) -> Result<Option<ConsumedRecord>, LookupError> {
        lookup::record_at(self.consumer(topic), partition, offset).await
    }

    /// Reads by key and conditional publishes, in a topic with a [key index](TopicOptions::key_index). Sends nothing.
    pub fn keys(&self, topic: impl Into<String>) -> Keys {
        Keys::new(self.key_topics.clone(), topic.into())
    }

    /// A table: the current value of each key of a compacted topic, in memory.
    pub fn table(&self, topic: impl Into<String>) -> TableBuilder {
        TableBuilder::new(self.consumer(topic))
    }

    /// A member of a consumer group.
    pub fn group(&self, group: impl Into<String>) -> GroupBuilder {
        GroupBuilder::new(self.cluster.clone(), group.into()).preferring_rack()
    }

    /// A queue, to lease and settle its records without a session, and to change its settings.
    pub fn queue(&self, group: impl Into<String>) -> Queue {
        Queue::new(self.cluster.clone(), group.into())
    }

    /// A requester: publishes to a topic and waits for replies.
    pub fn requester(&self, topic: impl Into<String>) -> RequesterBuilder {
        RequesterBuilder::new(self.cluster.clone(), topic.into())
    }

    /// A responder: reads a topic's requests and replies to them.
    pub fn responder(&self, topic: impl Into<String>) -> ResponderBuilder {
        ResponderBuilder::new(self.cluster.clone(), topic.into())
    }

    /// A replier: replies to requests that some other consumer has read.
    pub fn replier(&self) -> Replier {
        Replier::new(self.cluster.clone())
    }

    /// A relay: publishes each row of an application's outbox once. Only one relay with a given name runs at a time.
    /// The relay's producers are named `<name>.<topic>`, so the name must not contain dots.
    pub fn outbox_relay<S: OutboxStore>(&self, name: impl Into<String>, store: S) -> RelayBuilder<S> {
        RelayBuilder::new(self.cluster.clone(), name.into(), store)
    }

    /// A follower that copies a share of one topic's records to another, whichever client has published them.
    pub fn shadow(&self, from: impl Into<String>, to: impl Into<String>) -> ShadowBuilder {
        ShadowBuilder::new(self.cluster.clone(), from.into(), to.into())
    }

    /// A dead-letter topic, for reading and replaying its records.
    pub fn dead_letters(&self, topic: impl Into<String>) -> DeadLetters {
        DeadLetters::new(self.cluster.clone(), topic.into())
    }

    /// The policies that this client runs, and their changes.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn policies(&self) -> Result<crate::RunningPolicies, ClientError> {
        crate::RunningPolicies::open(&self.cluster).await
    }

    /// The handle for administration.
    pub fn admin(&self) -> Admin {
        Admin::new(self.cluster.clone())
    }

    /// The handle for readiness checks and versions.
    pub fn monitoring(&self) -> Monitoring {
        Monitoring::new(self.cluster.clone())
    }
}

/// Options of a [`Client`]; `build` connects.
///
/// ```no_run
/// # async fn example() -> Result<(), busbar_client::ClientError> {
/// use std::time::Duration;
/// use busbar_client::Client;
///
/// let builder = Client::builder().servers("broker-1:7400,broker-2:7400");
/// let client = builder.connect_timeout(Duration::from_secs(2)).build().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until build() is called"]
pub struct ClientBuilder {
    servers: Option<String>,
    cluster_id: Option<String>,
    name: Option<String>,
    rack: String,
    connect_timeout: Option<Duration>,
    wait_for_cluster: Option<Duration>,
    connects_in_background: bool,
    request_timeout: Duration,
    env: Env,
    token: Option<TokenSource>,
    tls: TlsOptions,
    uses_environment: bool,
    /// Whether the servers and credentials are chosen as the command chooses them.
    follows_command: bool,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            servers: None,
            cluster_id: None,
            name: None,
            rack: String::new(),
            connect_timeout: None,
            wait_for_cluster: None,
            connects_in_background: false,
            request_timeout: Duration::from_secs(15),
            env: Env::system(),
            token: None,
            tls: TlsOptions::default(),
            uses_environment: true,
            follows_command: false,
        }
    }
}

impl ClientBuilder {
    /// A comma-separated list of `host:port`. Default `127.0.0.1:7400`.
    /// `https://` before any of them implies [`Self::tls`].
    ///
    /// The client tries the next server after a failure or 250 ms of silence, and needs the list only until a node
    /// responds.
    pub fn servers(mut self, servers: impl Into<String>) -> Self {
        self.servers = Some(servers.into());
        self
    }

    /// Connects only to the cluster with this id, as [`Client::cluster_id`] and `busbar cluster status` show it. By
    /// default the client connects to the cluster that the servers belong to, and stays with that one.
    ///
    /// If the servers belong to different clusters, `build` prefers a cluster with topics, then the cluster with more
    /// servers, and fails with `WRONG_CLUSTER` on a tie.
    pub fn cluster_id(mut self, id: impl Into<String>) -> Self {
        self.cluster_id = Some(id.into());
        self
    }

    /// The name under which the console, `busbar top` and `busbar clients` show this client. At most 64 characters are
    /// kept, and those outside printable ASCII become `_`. Default: the file name of the program.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// The rack or zone that this client runs in, as the nodes' `node.rack` names it. Default, or if empty: none.
    ///
    /// [`Client::consumer`] and [`Client::group`] then read each partition from a live replica in that rack, unless
    /// they are given [`ReadFrom::Leader`](crate::ReadFrom::Leader). If the rack has no replica, or the replica fails
    /// or lags, consumers read as they would without a rack, and try the rack again after 5 to 60 s.
    /// The log tells why. Queues and the patterns, such as requests and replies, always read from
    /// leaders.
    pub fn rack(mut self, rack: impl Into<String>) -> Self {
        self.rack = rack.into();
        self
    }

    /// The timeout for establishing a connection. Default 5 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = Some(timeout);
        self
    }

    /// How long `build` keeps trying while no broker responds, as for a service that starts before its cluster. Wrong
    /// credentials or TLS options fail at once. Default: [`Self::connect_timeout`] if that is set, and otherwise one try.
    ///
    /// One node is enough to connect, and the others may come later. So until this time has passed since `build` began,
    /// [`Client::ensure_topic`] and the `build` of producers, consumers, groups and workers also try again after a
    /// [retryable](ClientError::is_retryable) error, or if nodes for a new topic's replicas are down. The last try may
    /// end later, by its request timeout.
    pub fn wait_for_cluster(mut self, timeout: Duration) -> Self {
        self.wait_for_cluster = Some(timeout);
        self
    }

    /// Lets a service start while its cluster is down: `build` returns at once, and the client keeps trying to connect.
    /// Until it has, [`Client::connection`] has the cause, which is also logged.
    ///
    /// A producer without a name is built at once too, and keeps its records within its buffer and its delivery timeout,
    /// which starts again when the topic is found. If the topic is still missing then, they fail with `UNKNOWN_TOPIC`.
    /// Refused credentials fail them at once.
    ///
    /// Workers, responders and requesters are built at once, and wait for the cluster and for missing topics. A worker
    /// joins when it runs; its health tells why it has not yet.
    /// [`Client::ensure_topic`] and the other builders wait for the cluster, without a limit unless
    /// [`Self::wait_for_cluster`] sets one. Other calls fail while no broker responds.
    pub fn connect_in_background(mut self) -> Self {
        self.connects_in_background = true;
        self
    }

    /// The timeout of a request, retries included. Default 15 s. A producer has its own, and an administrative change
    /// may take 30 s.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// Uses TLS. Unless a CA is given here or in `BUSBAR_TLS_CA`, the system's CAs are trusted.
    ///
    /// While a certificate file is invalid, its last valid contents apply. If TLS fails with every server that
    /// responds, `build` fails at once with [`ClientError::Tls`]. Later, such a node counts as down, and
    /// `TransportError::tls_kind` has the cause.
    pub fn tls(mut self) -> Self {
        self.tls.is_required = true;
        self
    }

    /// Uses TLS, and trusts only the CAs in this PEM file. The file is read again for each new connection. Default
    /// `BUSBAR_TLS_CA`.
    pub fn tls_ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.tls.ca = Some(Pem::File(path.into()));
        self
    }

    /// Like [`Self::tls_ca_file`], with the file's contents.
    pub fn tls_ca_pem(mut self, pem: impl AsRef<[u8]>) -> Self {
        self.tls.ca = Some(Pem::Text(pem.as_ref().to_vec()));
        self
    }

    /// Uses TLS, and authenticates with the certificate chain and private key in these PEM files. The files are read
    /// again for each new connection, so they can be renewed in place. Default `BUSBAR_TLS_CERT` and `BUSBAR_TLS_KEY`.
    pub fn tls_identity_files(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.tls.identity = Some((Pem::File(certificate.into()), Pem::File(key.into())));
        self
    }

    /// Like [`Self::tls_identity_files`], with the files' contents.
    pub fn tls_identity_pem(mut self, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        self.tls.identity = Some((Pem::Text(certificate.as_ref().to_vec()), Pem::Text(key.as_ref().to_vec())));
        self
    }

    /// A user's token or a JWT, sent with each call. Default: the variable `BUSBAR_TOKEN`. A token is sent only over TLS
    /// or to loopback.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(TokenSource::Constant(token.into()));
        self
    }

    /// Gets the token from `fetch`: when the client connects, and whenever a broker refuses the last one as expired or
    /// revoked. Streams then reopen with the new token, and nothing is lost or doubled. If the new token is refused too,
    /// `fetch` is called twice a second for 10 s, and then the application gets the error, so `fetch` should not return a
    /// token from a cache. If no broker has ever accepted a token of this client, the error comes at once.
    ///
    /// If `fetch` fails or takes more than 10 s while the client connects, `build` fails. Later, it is called again every
    /// second, and calls wait as they do for a broker that is down.
    ///
    /// A missing right does not call `fetch`. To move a running client to another user, grant the rights first, and use
    /// [`Self::token_file`].
    ///
    /// ```no_run
    /// # async fn log_in() -> std::io::Result<String> { Ok(String::new()) }
    /// # async fn example() -> Result<(), busbar_client::ClientError> {
    /// let client = busbar_client::Client::builder().token_source(|| async { log_in().await }).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn token_source<F, E>(mut self, fetch: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: fmt::Display,
    {
        self.token = Some(TokenSource::function(fetch));
        self
    }

    /// A [token source](Self::token_source) that reads a file which something else keeps current, such as a projected
    /// token of a Kubernetes service account. The file is also read every second. When the file has a new token, calls
    /// use the new token and streams reopen, so the old token's user can then be deleted.
    ///
    /// Once the client runs, a missing or empty file changes nothing.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(TokenSource::file(path.into()));
        self
    }

    /// Takes the servers and the credentials that the code does not set from the environment, as [`Client::from_env`]
    /// does. Options in code count as the command's flags: with [`Self::servers`], no context is used. It has no effect
    /// together with [`Self::without_environment`], as on a `TestBroker`'s builder.
    pub fn with_environment(mut self) -> Self {
        self.follows_command = true;
        self
    }

    /// Ignores the variables `BUSBAR_TOKEN`, `BUSBAR_TLS_CA`, `BUSBAR_TLS_CERT` and `BUSBAR_TLS_KEY`, which otherwise
    /// supply what the code does not set.
    pub fn without_environment(mut self) -> Self {
        self.uses_environment = false;
        self
    }

    /// The clock, randomness and dialer, for simulations, tests and tunnels.
    ///
    /// For a tunnel or a proxy, pass `Env::system().with_dialer(..)`. TLS runs on top of the dialer's connections.
    pub fn env(mut self, env: Env) -> Self {
        self.env = env;
        self
    }

    /// Connects to any of the servers. The client's tasks run on the caller's tokio runtime. Without one, they run on the
    /// background thread of [`blocking`](crate::blocking). Any thread and any executor may use the client afterwards.
    ///
    /// # Errors
    /// The list is invalid, or no broker responds. `WRONG_CLUSTER` if no server has the expected cluster id, or if the
    /// servers belong to two clusters and neither is clearly the one to use. `NO_CREDENTIALS`,
    /// `BAD_CREDENTIALS` or `EXPIRED_CREDENTIALS` if the cluster does not accept the client.
    pub async fn build(self) -> Result<Client, ClientError> {
        self.complete_from_environment()?.connect().await
    }

    /// Applies [`Self::with_environment`].
    fn complete_from_environment(mut self) -> Result<Self, ClientError> {
        if !(self.follows_command && self.uses_environment) {
            return Ok(self);
        }

        let flags = Flags { server: self.servers.take(), ..Flags::default() };
        let target = Target::choose(flags, target::has_argument)?;
        if let Some(choice) = target.choice() {
            tracing::warn!("cluster: {choice}");
        }
        let Target { servers, mut credentials, source, .. } = target;

        // A broker prefers a token to a certificate, so the environment's token must not join the code's certificate.
        if self.token.is_some() || self.tls.identity.is_some() {
            credentials = Credentials { token: None, token_file: None, ..credentials };
        }
        if self.tls.identity.is_some() {
            credentials = Credentials { tls_cert: None, tls_key: None, ..credentials };
        }
        if self.tls.is_required || self.tls.ca.is_some() {
            credentials.tls_ca = None;
        }

        let origins = credentials.origins();
        tracing::info!(%servers, credentials = %origins, "taking the servers from {source}");
        self.name = self.name.or_else(name::program_name);
        Ok(credentials.apply(self.servers(servers))?)
    }

    fn connect(self) -> BoxFuture<'static, Result<Client, ClientError>> {
        Box::pin(async move {
            let Self {
                servers, cluster_id, connect_timeout, request_timeout, env, token, tls, uses_environment, ..
            } = self;
            let servers = servers.unwrap_or_else(|| format!("127.0.0.1:{}", address::DEFAULT_PORT));
            let variable = |name: &str| std::env::var_os(name).filter(|_| uses_environment);
            let env = tls.or_variables(variable)?.apply(env, address::has_https(&servers))?;
            let request_timeout = request_timeout.min(FAR);
            let bootstrap = address::parse_list(&servers)?;

            let tasks = Tasks::new();
            let mut pool = Pool::new(connect_timeout.unwrap_or(CONNECT_TIMEOUT), &env, tasks.clone());
            pool.name = ClientName::new(self.name, uses_environment);
            let token_source = if uses_environment { token.or_else(TokenSource::from_environment) } else { token };
            if let Some(source) = token_source {
                pool.tokens = Some(Tokens::new(source, env.clone()).await?);
            }

            let rack = Rack::new(self.rack, env.now())?;
            let is_in_background = self.connects_in_background;
            let for_steps = self.wait_for_cluster.unwrap_or(if is_in_background { FAR } else { Duration::ZERO });
            let wait = connect::Wait { for_steps: for_steps.min(FAR), is_in_background };
            let cluster = Cluster::new(env, tasks, bootstrap, pool, request_timeout, wait, rack);
            if let Some(tokens) = &cluster.pool.tokens {
                tokens.follow_file(&cluster.tasks);
            }

            if is_in_background {
                connect::connect_in_background(&cluster, cluster_id);
                return Ok(Client::new(cluster));
            }

            let wait_for_first_node = self.wait_for_cluster.or(connect_timeout).unwrap_or_default().min(FAR);
            connect::connect(&cluster, cluster_id.as_deref(), wait_for_first_node).await?;
            rack::load(&cluster).await;
            Ok(Client::new(cluster))
        })
    }
}
