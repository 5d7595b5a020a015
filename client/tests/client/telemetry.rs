//! Tests of the client's OpenTelemetry spans and metrics. The providers are global, so each test has a process.

use std::{env, process::Command, time::Duration};

use busbar_client::{
    Client, Condition, ConsumedRecord, Consumer, DeadLetterPolicy, HandlerError, Job, MemoryOutbox, Producer, Reason,
    Record, TrySendError,
};
use opentelemetry::{
    Context, KeyValue, Value,
    baggage::BaggageExt,
    global,
    propagation::TextMapCompositePropagator,
    trace::{SpanKind, Status, TracerProvider},
};
use opentelemetry_sdk::{
    metrics::{
        InMemoryMetricExporter, PeriodicReader, SdkMeterProvider,
        data::{AggregatedMetrics, MetricData},
    },
    propagation::{BaggagePropagator, TraceContextPropagator},
    trace::{InMemorySpanExporter, SdkTracerProvider, SpanData},
};
use tokio::time::sleep;
use tracing::Instrument;
use tracing_subscriber::layer::SubscriberExt;

use crate::{
    fake::{Cluster, PublishFault},
    soon, until,
};

const SECOND: Duration = Duration::from_secs(1);

struct Telemetry {
    spans: InMemorySpanExporter,
    tracer: SdkTracerProvider,
    metrics: InMemoryMetricExporter,
    meter: SdkMeterProvider,
}

impl Telemetry {
    fn install() -> Self {
        Self::with_filter("info")
    }

    fn with_filter(filter: &str) -> Self {
        let spans = InMemorySpanExporter::default();
        let metrics = InMemoryMetricExporter::default();
        let tracer = SdkTracerProvider::builder().with_simple_exporter(spans.clone()).build();
        let meter = SdkMeterProvider::builder().with_reader(PeriodicReader::builder(metrics.clone()).build()).build();
        let propagators: [Box<dyn opentelemetry::propagation::TextMapPropagator + Send + Sync>; 2] =
            [Box::new(TraceContextPropagator::new()), Box::new(BaggagePropagator::new())];
        global::set_text_map_propagator(TextMapCompositePropagator::new(propagators.into()));
        global::set_meter_provider(meter.clone());
        let layer = tracing_opentelemetry::layer().with_tracer(tracer.tracer("test"));
        let filter: tracing_subscriber::filter::Targets = filter.parse().expect("a filter");
        let subscriber = tracing_subscriber::registry().with(filter).with(layer);
        tracing::subscriber::set_global_default(subscriber).expect("the first subscriber");
        Self { spans, tracer, metrics, meter }
    }

    fn find(&self, name: &str) -> SpanData {
        self.tracer.force_flush().expect("flushed");
        let found = self.spans.get_finished_spans().expect("spans");
        let mut found: Vec<_> = found.into_iter().filter(|span| span.name == name).collect();
        assert_eq!(found.len(), 1, "{name}: {found:#?}");
        found.remove(0)
    }

    /// Returns the only span with this name since the last call.
    fn span(&self, name: &str) -> SpanData {
        let found = self.find(name);
        self.spans.reset();
        found
    }

    /// Returns the sum or count of a metric with this label.
    fn total(&self, name: &str, label: (&str, &str)) -> u64 {
        self.meter.force_flush().expect("flushed");
        let wanted = KeyValue::new(label.0.to_owned(), label.1.to_owned());
        let all = self.metrics.get_finished_metrics().expect("metrics");
        let last = all.last().expect("collected");
        let metrics = last.scope_metrics().flat_map(|scope| scope.metrics()).filter(|metric| metric.name() == name);
        let mut total = 0;
        for metric in metrics {
            match metric.data() {
                AggregatedMetrics::U64(MetricData::Sum(sum)) => {
                    let points = sum.data_points().filter(|point| point.attributes().any(|label| *label == wanted));
                    total += points.map(|point| point.value()).sum::<u64>();
                }
                AggregatedMetrics::F64(MetricData::Histogram(histogram)) => {
                    let points = histogram.data_points();
                    let points = points.filter(|point| point.attributes().any(|label| *label == wanted));
                    total += points.map(|point| point.count()).sum::<u64>();
                }
                AggregatedMetrics::U64(MetricData::Gauge(gauge)) => {
                    let points = gauge.data_points().filter(|point| point.attributes().any(|label| *label == wanted));
                    total += points.map(|point| point.value()).sum::<u64>();
                }
                other => panic!("{name}: {other:?}"),
            }
        }
        total
    }
}

fn attribute(span: &SpanData, name: &str) -> Option<Value> {
    span.attributes.iter().find(|attribute| attribute.key.as_str() == name).map(|attribute| attribute.value.clone())
}

fn text(span: &SpanData, name: &str) -> String {
    match attribute(span, name) {
        Some(Value::String(text)) => text.into(),
        other => panic!("{name} is not a string: {other:?}"),
    }
}

fn int(span: &SpanData, name: &str) -> i64 {
    match attribute(span, name) {
        Some(Value::I64(number)) => number,
        other => panic!("{name} is not an integer: {other:?}"),
    }
}

/// A record is sent within one span, and read and processed outside it.
async fn sending_and_processing(telemetry: &Telemetry, producer: &Producer, consumer: &mut Consumer) {
    let send = async { producer.send(Record::new("paid").header("own", "1")).await.expect("accepted").await };
    soon("stored", send.instrument(tracing::info_span!("request"))).await.expect("stored");
    let record = soon("next", consumer.next()).await.expect("readable").expect("not closed");
    let names: Vec<_> = record.headers().map(|(name, _)| name).collect();
    assert_eq!(names, ["own", "traceparent", "tracestate"]);
    let request = telemetry.find("request");
    let received = telemetry.find("receive t");
    let sent = telemetry.span("send t");
    assert_eq!((sent.span_kind.clone(), sent.parent_span_id), (SpanKind::Producer, request.span_context.span_id()));
    for (name, value) in [
        ("messaging.system", "busbar"),
        ("messaging.operation.name", "send"),
        ("messaging.operation.type", "send"),
        ("messaging.destination.name", "t"),
        ("messaging.destination.partition.id", "0"),
    ] {
        assert_eq!(text(&sent, name), value, "{name}: {:?}", sent.attributes);
    }
    assert_ne!(text(&sent, "server.address"), "");
    assert_eq!(text(&received, "server.address"), text(&sent, "server.address"));
    let numbers = ["messaging.message.body.size", "messaging.busbar.offset", "messaging.busbar.batch.message_count"];
    assert_eq!(numbers.map(|name| int(&sent, name)), [4, 0, 1]);
    assert_eq!(received.span_kind, SpanKind::Client);
    assert_eq!(received.links.links[0].span_context.span_id(), sent.span_context.span_id());
    assert_eq!(text(&received, "messaging.operation.type"), "receive");
    assert_eq!(int(&received, "messaging.batch.message_count"), 1);
    let parent = record.traceparent().expect("a context");
    assert_eq!(parent.trace_id(), sent.span_context.trace_id().to_bytes());
    assert_eq!(parent.parent_id(), sent.span_context.span_id().to_bytes());
    let sent = sent.span_context.span_id();

    // Without a current span, processing is a child of the send span and linked to it.
    record.process(async { Ok::<_, String>(()) }).await.expect("processed");
    let processed = telemetry.span("process t");
    assert_eq!((processed.span_kind.clone(), processed.parent_span_id), (SpanKind::Consumer, sent));
    assert_eq!(processed.links.links[0].span_context.span_id(), sent);
    assert_eq!(text(&processed, "messaging.operation.type"), "process");
    assert_eq!(int(&processed, "messaging.busbar.offset"), 0);

    // Within a span, processing is that span's child and only linked to the send span. This one fails.
    let work = tracing::info_span!("work");
    let failing = record.process(async { Err::<(), _>("no money".to_owned()) }).instrument(work.clone());
    failing.await.expect_err("it fails");
    let failed = telemetry.span("process t");
    assert_ne!(failed.parent_span_id, sent);
    assert_eq!(failed.links.links[0].span_context.span_id(), sent);
    assert_eq!(failed.status, Status::error("no money"));
    assert!(text(&failed, "error.type").ends_with("String"), "{:?}", failed.attributes);
}

/// A trace context that the application set is kept and linked.
async fn own_context(telemetry: &Telemetry, producer: &Producer, consumer: &mut Consumer) {
    let created = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let own = Record::new("x").trace_context(created, "");
    soon("stored", producer.send(own).await.expect("accepted")).await.expect("stored");
    let record = soon("next", consumer.next()).await.expect("readable").expect("not closed");
    assert_eq!(record.traceparent().map(|parent| parent.to_string()).as_deref(), Some(created));
    let linked = telemetry.span("send t");
    assert_eq!(linked.links.links[0].span_context.span_id().to_string(), "00f067aa0ba902b7");
    assert_eq!(linked.span_kind, SpanKind::Client, "it is not the creation");

    // The record is created long before it is sent.
    let kept = Record::new("x").created_for("t");
    assert_eq!(kept.clone().created_for("t"), kept, "once");
    let created = telemetry.span("create t");
    assert_eq!(
        (created.span_kind.clone(), text(&created, "messaging.operation.type")),
        (SpanKind::Producer, "create".into())
    );
    soon("stored", producer.send(kept).await.expect("accepted")).await.expect("stored");
    let record = soon("next", consumer.next()).await.expect("readable").expect("not closed");
    let parent = record.traceparent().expect("a context").parent_id();
    assert_eq!(parent, created.span_context.span_id().to_bytes());
    let sent = telemetry.span("send t");
    assert_eq!(
        (sent.span_kind, sent.links.links[0].span_context.span_id()),
        (SpanKind::Client, created.span_context.span_id())
    );
}

/// A failure ends the span with its reason. A full buffer returns the record unchanged.
async fn failures(telemetry: &Telemetry, cluster: &Cluster, client: &Client, producer: &Producer) {
    cluster.edit(0, |partition| partition.publish_faults.push_back(PublishFault::Refuse(Reason::InvalidArgument)));
    soon("the outcome", producer.send("bad").await.expect("accepted")).await.expect_err("refused");
    let refused = telemetry.span("send t");
    assert_eq!(text(&refused, "error.type"), "INVALID_ARGUMENT");
    assert!(matches!(refused.status, Status::Error { .. }), "{:?}", refused.status);
    cluster.edit_all(|state| state.held = true);
    let small = client.producer("t").buffer_bytes(64 << 10).build().await.expect("a producer");
    let _waits = small.try_send(vec![0; 60 << 10]).expect("room");
    let back = small.try_send(Record::new(vec![0; 10 << 10])).expect_err("the buffer is full");
    let TrySendError::Full(back) = back else { panic!("{back:?}") };
    assert!(back.headers.is_empty(), "{:?}", back.headers);
    assert_eq!(text(&telemetry.span("send t"), "error.type"), "full");
    cluster.edit_all(|state| state.held = false);
    soon("close", small.close()).await.expect("stored");
    telemetry.span("send t");
}

/// Settling a group's record has its own span, which is linked to the send span.
async fn publishing_once(telemetry: &Telemetry, cluster: &Cluster, client: &Client) {
    cluster.create("once", 1);
    let producer = client.producer("once").build().await.expect("a producer");
    producer.publish_once("id", "v").await.expect("stored");
    let span = telemetry.span("send once");
    assert_eq!(int(&span, "messaging.busbar.offset"), 0);
    assert_eq!(telemetry.total("messaging.client.sent.messages", ("messaging.destination.name", "once")), 1);

    let mut consumer = client.consumer("once").build().await.expect("a consumer");
    let record = soon("a record", consumer.next()).await.expect("read").expect("open");
    let traceparent = record.header("traceparent").expect("a trace context");
    assert!(String::from_utf8_lossy(traceparent).contains(&span.span_context.span_id().to_string()));
}

async fn settling(telemetry: &Telemetry, cluster: &Cluster, client: &Client) {
    cluster.create("g", 1);
    let producer = client.producer("g").build().await.expect("a producer");
    let builder = client.group("billing").topics(["g"]).dead_letter(DeadLetterPolicy::Off);
    let mut consumer = soon("joined", builder.build()).await.expect("a member");
    for operation in ["ack", "nack", "reject"] {
        soon("stored", producer.send("x").await.expect("accepted")).await.expect("stored");
        let received = soon("next", consumer.next()).await.expect("readable").expect("not closed");
        received.process(async { Ok::<_, String>(()) }).await.expect("processed");
        assert_eq!(text(&telemetry.find("process g"), "messaging.consumer.group.name"), "billing");
        match operation {
            "ack" => received.ack(),
            "nack" => received.nack(Duration::from_secs(60)),
            _ => received.reject("no use"),
        }
        .expect("in time");
        let sent = telemetry.find("send g");
        let read = telemetry.find("receive g");
        let settled = telemetry.span(&format!("{operation} g"));
        assert_eq!(read.links.links[0].span_context.span_id(), sent.span_context.span_id());
        assert_eq!(text(&read, "messaging.consumer.group.name"), "billing");
        assert_eq!((settled.span_kind.clone(), settled.status.clone()), (SpanKind::Client, Status::Unset));
        assert_eq!(settled.links.links[0].span_context.span_id(), sent.span_context.span_id());
        for (name, value) in [
            ("messaging.operation.name", operation),
            ("messaging.operation.type", "settle"),
            ("messaging.consumer.group.name", "billing"),
            ("messaging.destination.partition.id", "0"),
        ] {
            assert_eq!(text(&settled, name), value, "{name}: {:?}", settled.attributes);
        }
    }
    soon("committed", consumer.commit()).await.expect("committed");
    assert_eq!(text(&telemetry.span("commit g"), "messaging.operation.type"), "settle");
    soon("closed", consumer.close()).await.expect("left");
    for metric in ["messaging.client.consumed.messages", "messaging.process.duration"] {
        assert_eq!(telemetry.total(metric, ("messaging.consumer.group.name", "billing")), 3, "{metric}");
    }
}

/// A record's own baggage and the ambient baggage become one header. Filtered records do not count as consumed.
async fn baggage_and_filters(telemetry: &Telemetry, cluster: &Cluster, client: &Client) {
    cluster.create("b", 1);
    let producer = client.producer("b").build().await.expect("a producer");
    let mut consumer = client.consumer("b").filter("wanted = 'yes'").build().await.expect("a consumer");
    let ambient = Context::current().with_baggage([KeyValue::new("a", "ambient"), KeyValue::new("b", "2")]).attach();
    let records = [Record::new("x"), Record::new("x").header("wanted", "yes").baggage("a=1")];
    let sent = records.map(|record| producer.try_send(record).expect("accepted"));
    drop(ambient);
    soon("stored", futures::future::try_join_all(sent)).await.expect("stored");
    let record = soon("next", consumer.next()).await.expect("readable").expect("not closed");
    assert_eq!(record.header("baggage").map(|value| &value[..]), Some(&b"a=1,b=2"[..]));
    assert_eq!(telemetry.total("messaging.client.consumed.messages", ("messaging.destination.name", "b")), 1);
}

/// The reply is sent within the processing of its request, in the requester's trace.
async fn request_and_reply(telemetry: &Telemetry, client: &Client) {
    let requester = client.requester("t").build().await.expect("a requester");
    let mut responder = client.responder("t").build().await.expect("a responder");
    let serving = responder.serve(1, async |_| Ok::<_, String>(Record::new("done")));
    let asking = async {
        let ask = requester.request("do", Duration::from_secs(15)).instrument(tracing::info_span!("ask"));
        soon("a reply", ask).await.expect("a reply")
    };
    let reply = tokio::select! { reply = asking => reply, ended = serving => panic!("{ended:?}") };
    let asked = telemetry.find("send t");
    let processed = telemetry.find("process t");
    let replied = telemetry.span("send t.replies");
    assert_eq!(processed.parent_span_id, asked.span_context.span_id());
    assert_eq!(replied.parent_span_id, processed.span_context.span_id());
    assert_eq!(reply.traceparent().map(|parent| parent.trace_id()), Some(asked.span_context.trace_id().to_bytes()));
}

/// Runs a test in a child process and returns true, unless this process already runs only that test.
///
/// nextest gives each test its own process. Under `cargo test`, the global providers would see the other tests too.
fn ran_in_child_process(test: &str) -> bool {
    if env::args().any(|argument| argument == "--exact") {
        return false;
    }
    let program = env::current_exe().expect("the test program's path");
    let output = Command::new(program).args(["--exact", test]).output().expect("the test program runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}");
    assert!(stdout.contains("1 passed"), "{stdout}");
    true
}

/// A split record's span and the metrics name the target and the policy.
async fn policies(telemetry: &Telemetry, cluster: &Cluster, producer: &Producer) {
    cluster.create("v2", 1);
    cluster.set_policies([serde_json::json!({"name": "p", "split": [{"topic": "v2", "percent": 100}]})]).await;
    soon("stored", producer.send("paid").await.expect("accepted")).await.expect("stored");
    assert_eq!(text(&telemetry.span("send v2"), "messaging.busbar.policy"), "policy p version 1: split");
    assert_eq!(telemetry.total("busbar.client.policy.messages", ("busbar.policy.name", "p")), 1);
    assert_eq!(telemetry.total("busbar.client.policy.messages", ("server.address", "127.0.0.1")), 1);
}

async fn publishing_conditionally(telemetry: &Telemetry, cluster: &Cluster, client: &Client) {
    cluster.create("seats", 1);
    cluster.edit_all(|state| state.topics.get_mut("seats").expect("the topic").key_index = true);
    let keys = client.keys("seats");
    let book = || keys.publish_if([Record::new("ada").key("12A")], [Condition::absent("12A")]);
    book().await.expect("stored");
    let stored = keys.get("12A").await.expect("read").expect("present");
    let sent = telemetry.span("send seats").span_context;
    assert_eq!(stored.traceparent().expect("a context").parent_id(), sent.span_id().to_bytes());

    book().await.expect_err("a mismatch");
    assert_eq!(text(&telemetry.span("send seats"), "error.type"), "CONDITION_FAILED");
    assert_eq!(telemetry.total("messaging.client.sent.messages", ("messaging.destination.name", "seats")), 2);
}

#[tokio::test(start_paused = true)]
async fn spans_are_linked_and_metrics_are_counted() {
    if ran_in_child_process("telemetry::spans_are_linked_and_metrics_are_counted") {
        return;
    }
    let telemetry = Telemetry::install();
    let (cluster, client) = Cluster::with_topic(1).await;
    let producer = client.producer("t").build().await.expect("a producer");
    let mut consumer = client.consumer("t").build().await.expect("a consumer");
    sending_and_processing(&telemetry, &producer, &mut consumer).await;
    own_context(&telemetry, &producer, &mut consumer).await;
    failures(&telemetry, &cluster, &client, &producer).await;
    settling(&telemetry, &cluster, &client).await;
    request_and_reply(&telemetry, &client).await;
    baggage_and_filters(&telemetry, &cluster, &client).await;
    publishing_once(&telemetry, &cluster, &client).await;
    policies(&telemetry, &cluster, &producer).await;
    publishing_conditionally(&telemetry, &cluster, &client).await;
    let topic = ("messaging.destination.name", "t");
    assert_eq!(telemetry.total("messaging.client.sent.messages", topic), 6);
    assert_eq!(telemetry.total("messaging.client.operation.duration", topic), 6);
    assert_eq!(telemetry.total("messaging.client.operation.duration", ("error.type", "INVALID_ARGUMENT")), 1);
    assert!(telemetry.total("messaging.client.operation.duration", ("messaging.operation.type", "send")) >= 6);
    assert_eq!(telemetry.total("messaging.process.duration", topic), 3);
    assert!(telemetry.total("messaging.client.consumed.messages", topic) >= 2);
}

/// A span around the worker does not take a handler out of its record's trace. A batch is linked to its records.
async fn a_worker_within_a_span(telemetry: &Telemetry, client: &Client) {
    let producer = client.producer("t").build().await.expect("a producer");
    producer.send_and_wait("ok").await.expect("stored");
    let sent = telemetry.span("send t").span_context;

    let worker = client.group("traced").topics(["t"]).worker().build().await.expect("a member");
    let handler = async |_: Job| tracing::info_span!("charge").in_scope(|| Ok(()));
    worker.run(handler, sleep(SECOND)).instrument(tracing::info_span!("service")).await.expect("a clean stop");
    assert_eq!(telemetry.find("charge").span_context.trace_id(), sent.trace_id());
    assert_eq!(telemetry.span("process t").parent_span_id, sent.span_id());

    producer.send_and_wait("ok").await.expect("stored");
    let worker = client.group("batched").topics(["t"]).worker().batches(2, SECOND).build().await.expect("a member");
    worker.run(async |_: Vec<Job>| anyhow::Ok(()), sleep(SECOND)).await.expect("a clean stop");
    let batch = telemetry.span("process t");
    assert_eq!(int(&batch, "messaging.batch.message_count"), 2);
    assert_eq!(batch.links.links.len(), 2);
    assert_eq!(batch.links.links[0].span_context.span_id(), sent.span_id());
}

/// Each kind of failure has its own label, and the lag follows the records until the member stops.
async fn failures_and_lag(telemetry: &Telemetry, client: &Client) {
    let producer = client.producer("t").build().await.expect("a producer");
    for value in ["retry", "reject", "panic", "timeout"] {
        producer.send_and_wait(value).await.expect("stored");
    }

    let group = client.group("failing").topics(["t"]).max_deliveries(2);
    let worker = group.worker().handler_timeout(SECOND).build().await.expect("a member");
    let of_group = |name| telemetry.total(name, ("messaging.consumer.group.name", "failing"));
    sleep(20 * SECOND).await;
    assert_eq!(of_group("busbar.client.consumer.lag"), 6);

    let handler = async |job: Job| match &job.value()[..] {
        b"retry" => Err(HandlerError::retry("later")),
        b"reject" => Err(HandlerError::reject("never")),
        b"panic" => panic!("a bug"),
        b"timeout" => std::future::pending().await,
        _ => Ok(()),
    };
    let handle = worker.handle();
    let watch = async {
        sleep(60 * SECOND).await;
        assert_eq!(of_group("busbar.client.consumer.lag"), 0);
        handle.pause();
        producer.send_and_wait("ok").await.expect("stored");
        sleep(20 * SECOND).await;
        assert_eq!(of_group("busbar.client.consumer.lag"), 1);
    };
    worker.run(handler, watch).await.expect("a clean stop");
    assert_eq!(of_group("busbar.client.consumer.lag"), 0, "a member that has left reports nothing");

    let calls = |kind| telemetry.total("messaging.process.duration", ("error.type", kind));
    assert_eq!(["retry", "reject", "panic", "timeout"].map(calls), [2, 1, 2, 2]);
    assert_eq!(of_group("busbar.client.redelivered.messages"), 3);
    assert_eq!(of_group("busbar.client.dead_lettered.messages"), 4);
}

#[tokio::test(start_paused = true)]
async fn workers_are_traced_and_measured() {
    if ran_in_child_process("telemetry::workers_are_traced_and_measured") {
        return;
    }
    let telemetry = Telemetry::install();
    let (_cluster, client) = Cluster::with_topic(1).await;
    a_worker_within_a_span(&telemetry, &client).await;
    failures_and_lag(&telemetry, &client).await;

    // The label of `process` is the error's type.
    let mut consumer = client.consumer("t").build().await.expect("a consumer");
    let record = soon("next", consumer.next()).await.expect("readable").expect("not closed");
    record.process(async { Err::<(), _>(HandlerError::reject("never")) }).await.expect_err("it fails");
    let label = ("error.type", std::any::type_name::<HandlerError>());
    assert_eq!(telemetry.total("messaging.process.duration", label), 1);
}

/// The trace id and the baggage of a record.
fn trace_of(record: &ConsumedRecord) -> (Option<[u8; 16]>, Option<String>) {
    (record.traceparent().map(|parent| parent.trace_id()), record.baggage().map(str::to_owned))
}

#[tokio::test(start_paused = true)]
async fn the_trace_and_its_baggage_travel_although_the_spans_of_the_client_are_filtered_out() -> anyhow::Result<()> {
    if ran_in_child_process(
        "telemetry::the_trace_and_its_baggage_travel_although_the_spans_of_the_client_are_filtered_out",
    ) {
        return Ok(());
    }
    let _telemetry = Telemetry::with_filter("shop=info");
    let (cluster, client) = Cluster::with_topic(1).await;
    for topic in ["caused", "asked"] {
        cluster.create(topic, 1);
    }
    let origin = {
        let _attached = Context::new().with_baggage([KeyValue::new("user", "7")]).attach();
        tracing::info_span!(target: "shop", "request")
    };
    let service = tracing::info_span!(target: "shop", "service");

    let producer = client.producer("t").build().await?;
    producer.send_and_wait("order").instrument(origin.clone()).await?;
    let order = client.record("t", 0, 0).await?.expect("stored");
    let expected = trace_of(&order);
    assert!(expected.0.is_some());
    assert_eq!(expected.1.as_deref(), Some("user=7"));

    let caused = client.producer("caused").build().await?;
    let handler = async |caused: Producer, _: Job| {
        caused.send_and_wait("sent").await?;
        caused.publish_once("id", "once").await?;
        anyhow::Ok(())
    };
    let worker = client.group("g").topics(["t"]).worker().build().await?;
    worker.run_with_state(caused.clone(), handler, sleep(SECOND)).instrument(service.clone()).await?;
    order.process(caused.send_and_wait("processed")).await?;

    let outbox = MemoryOutbox::new();
    origin.in_scope(|| outbox.push("caused", "relayed"))?;
    let mut relay = client.outbox_relay("shop", outbox.clone()).build()?;
    let is_relayed = until("the row is done", || outbox.is_empty());
    tokio::select! { ended = relay.run() => panic!("{ended:?}"), () = is_relayed => {} }
    for offset in 0..4 {
        let record = client.record("caused", 0, offset).await?.expect("stored");
        assert_eq!(trace_of(&record), expected, "{:?}", record.value());
    }

    let requester = client.requester("asked").build().await?;
    let replier = client.replier();
    let mut requests = client.consumer("asked").build().await?;
    let answer = async {
        let request = requests.next().await?.expect("a request");
        replier.reply(&request, "done").await?.await?;
        anyhow::Ok(())
    };
    let ask = requester.request("do", 15 * SECOND).instrument(origin);
    let (reply, answered) = tokio::join!(ask, answer.instrument(service));
    answered?;
    let reply = reply?;
    assert_eq!(trace_of(&reply), expected);
    Ok(())
}
