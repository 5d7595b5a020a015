//! Tests of request/reply. Every caller gets its own reply, or an error that says how far its request got, despite
//! failures of brokers, responders and topics.

use std::time::Duration;

use busbar_client::{
    Client, Reason, Record, ReplyError, Request, RequestError, RequestStatus, Requester, Responder, StartAt,
};
use busbar_proto::limits;
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::{task::coop::unconstrained, time::Instant};

use crate::{
    fake::{Cluster, PublishFault},
    soon, until,
};

const LONG: Duration = Duration::from_secs(15);
const SHORT: Duration = Duration::from_millis(100);

async fn requester(client: &Client) -> Requester {
    soon("a requester", client.requester("t").build()).await.expect("a requester")
}

async fn responder(client: &Client) -> Responder {
    soon("a responder", client.responder("t").build()).await.expect("a responder")
}

async fn next(responder: &mut Responder) -> Request {
    soon("a request", responder.next()).await.expect("readable").expect("not closed")
}

async fn echo(request: Request) -> Result<Record, std::convert::Infallible> {
    Ok(Record::new(request.value().clone()).key("echo"))
}

fn text(record: &busbar_client::ConsumedRecord) -> String {
    String::from_utf8(record.value().to_vec()).expect("text")
}

#[tokio::test(start_paused = true)]
async fn each_caller_gets_its_own_reply_whatever_the_order() {
    let (cluster, client) = Cluster::with_topic(2).await;
    let mut responder = responder(&client).await;
    // The two requesters may or may not read the same partition.
    let requesters = [requester(&client).await, requester(&client).await];
    let asked = async {
        let ask = |number: usize| {
            let requester = &requesters[number % 2];
            async move { requester.request(Record::new(number.to_string()), LONG).await }
        };
        join_all((0..400).map(ask)).await
    };
    let responded = async {
        let mut waiting = Vec::new();
        for _ in 0..400 {
            waiting.push(next(&mut responder).await);
        }
        while let Some(request) = waiting.pop() {
            let _delivery = request.reply(format!("re: {}", text(&request))).await.expect("accepted");
        }
    };
    let (replies, ()) = soon("all replies", async { tokio::join!(asked, responded) }).await;
    for (number, reply) in replies.into_iter().enumerate() {
        assert_eq!(text(&reply.expect("a reply")), format!("re: {number}"));
    }
    for requester in &requesters {
        let stats = requester.stats();
        assert_eq!((stats.requests, stats.replies, stats.waiting, stats.late), (200, 200, 0, 0));
        assert_eq!(requester.reply_address().0, "t.replies");
    }
    assert_eq!(responder.stats().replies, 400);
    soon("close", responder.close()).await.expect("delivered");
    drop(cluster);
}

#[tokio::test(start_paused = true)]
async fn a_request_survives_the_loss_of_the_leaders_of_both_topics() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("replies", 1);
    let mut responder = responder(&client).await;
    let requester = client.requester("t").reply_topic("replies").build().await.expect("a requester");
    let asked = async {
        let ask = |number: usize| {
            let requester = &requester;
            async move { requester.request(Record::new(number.to_string()), LONG).await }
        };
        join_all((0..50).map(ask)).await
    };
    let failing = async {
        let first = next(&mut responder).await;
        cluster.kill(1);
        cluster.edit_all(|state| {
            for topic in state.topics.values_mut() {
                topic.partitions[0].leader = 2;
                topic.partitions[0].epoch = 2;
            }
        });
        let _delivery = first.reply(first.value().clone()).await.expect("accepted");
        responder.serve(8, echo).await
    };
    let replies = tokio::select! {
        replies = soon("all replies", asked) => replies,
        ended = failing => panic!("the responder ended: {ended:?}"),
    };
    for (number, reply) in replies.into_iter().enumerate() {
        assert_eq!(text(&reply.expect("a reply")), number.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn late_repeated_and_foreign_replies_are_counted_and_dropped() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let mut responder = responder(&client).await;
    let requester = requester(&client).await;
    let (error, late) = tokio::join!(requester.request("too slow", SHORT), next(&mut responder));
    let error = error.expect_err("no responder replies");
    let RequestError::Deadline(report) = &error else { panic!("{error:?}") };
    assert!(matches!(report.status(), RequestStatus::Stored(delivered) if delivered.offset == 0), "{report}");
    assert!(error.is_retryable(), "{error}");
    assert!(!error.has_no_side_effects(), "{error}");
    let known = report.correlation_id().expect("it was sent");
    assert_eq!(late.header("busbar-correlation-id").map(|id| id.to_vec()), Some(known.clone().into_bytes()));
    assert!(late.deadline().is_some());
    let _delivery = late.reply("at last").await.expect("accepted");
    // Send replies to a request that already has one, and to requests that were never made.
    let respond = async {
        let request = next(&mut responder).await;
        for _ in 0..2 {
            request.reply("here").await.expect("accepted").await.expect("stored");
        }
    };
    let (reply, ()) = tokio::join!(requester.request("again", LONG), respond);
    assert_eq!(text(&reply.expect("a reply")), "here");
    let (topic, partition) = requester.reply_address();
    let producer = client.producer(topic).build().await.expect("a producer");
    let mine = known.split_once('-').expect("two halves").0;
    for id in ["nonsense".to_owned(), format!("{:016x}-{:016x}", 1, 0), format!("{mine}-{:016x}", 99)] {
        let record = Record::new("forged").partition(partition).header("busbar-correlation-id", id);
        producer.send(record).await.expect("accepted").await.expect("stored");
    }
    producer.send(Record::new("no reply").partition(partition)).await.expect("accepted").await.expect("stored");
    until("all are counted", || requester.stats().foreign == 4).await;
    let stats = requester.stats();
    assert_eq!((stats.replies, stats.late, stats.deadlines, stats.waiting), (1, 2, 1, 0));
    drop(cluster);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_call_releases_its_permit() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let requester = client.requester("t").in_flight(1).build().await.expect("a requester");
    let first = requester.request("one", LONG);
    tokio::pin!(first);
    let ended = tokio::time::timeout(SHORT, &mut first).await;
    assert!(ended.is_err(), "{ended:?}");
    let error = requester.request("two", SHORT).await.expect_err("the only permit is taken");
    let RequestError::Deadline(report) = &error else { panic!("{error:?}") };
    assert_eq!((report.status(), report.correlation_id()), (&RequestStatus::TooManyPending, None));
    assert!(error.has_no_side_effects());
    assert!(error.is_retryable());
    first.set(requester.request("three", SHORT));
    let error = first.await.expect_err("no responder replies");
    assert!(matches!(&error, RequestError::Deadline(report) if report.correlation_id().is_some()), "{error}");
    assert_eq!(requester.stats().waiting, 0);
    drop(cluster);
}

#[tokio::test(start_paused = true)]
async fn a_failure_reply_reaches_the_caller_as_an_error() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let mut responder = responder(&client).await;
    let requester = requester(&client).await;
    let respond = async {
        let request = next(&mut responder).await;
        let _delivery = request.fail(&"no ".repeat(1000)).await.expect("accepted");
    };
    let (reply, ()) = tokio::join!(requester.request("?", LONG), respond);
    match reply {
        Err(RequestError::Failed { message, reply }) => {
            assert!(message.starts_with("no no "), "{message}");
            assert!(message.len() == 1024, "{message}");
            assert_eq!(reply.topic(), "t.replies");
        }
        other => panic!("{other:?}"),
    }
    let serving =
        responder.serve(
            2,
            async |request: Request| {
                if request.value().is_empty() { Err("nothing asked") } else { Ok(Record::new("fine")) }
            },
        );
    tokio::select! {
        ended = serving => panic!("{ended:?}"),
        () = async {
            let error = requester.request("", LONG).await.expect_err("a failure");
            assert_eq!(error.to_string(), "the responder failed: nothing asked");
            assert_eq!(text(&requester.request("x", LONG).await.expect("a reply")), "fine");
        } => {}
    }
    let stats = requester.stats();
    assert_eq!((stats.replies, stats.failures), (3, 2));
    assert_eq!((responder.stats().replies, responder.stats().failures), (3, 2));
    drop(cluster);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_certainly_not_stored_fails_at_once() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let requester = requester(&client).await;
    cluster.edit(0, |partition| partition.publish_faults.push_back(PublishFault::Refuse(Reason::InvalidArgument)));
    let error = soon("the outcome", requester.request("x", LONG)).await.expect_err("refused");
    let RequestError::Undelivered(report) = &error else { panic!("{error:?}") };
    let RequestStatus::Failed(delivery) = report.status() else { panic!("{report}") };
    assert_eq!(delivery.report().attempt_count(), 1, "{report}");
    assert!(error.has_no_side_effects());
    assert!(!error.is_retryable());
    let error = requester.request(vec![0; 2 << 20], LONG).await.expect_err("too large");
    assert!(matches!(error, RequestError::Send(_)), "{error:?}");
    // The request is stored but not acknowledged. Its reply still counts.
    cluster.edit(0, |partition| partition.publish_faults.push_back(PublishFault::Hang { stored: true }));
    let mut responder = responder(&client).await;
    let respond = async { next(&mut responder).await.reply("seen").await.map(drop) };
    let (reply, responded) = tokio::join!(requester.request("y", LONG), respond);
    responded.expect("accepted");
    assert_eq!(text(&reply.expect("a reply")), "seen");
}

#[tokio::test(start_paused = true)]
async fn deleting_the_reply_topic_stops_the_requester_with_the_reason() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("replies", 1);
    let requester = client.requester("t").reply_topic("replies").build().await.expect("a requester");
    let gone = async {
        until("it waits", || requester.stats().waiting == 1).await;
        cluster.edit_all(|state| state.topics.remove("replies"));
    };
    let (reply, ()) = soon("the outcome", async { tokio::join!(requester.request("x", LONG), gone) }).await;
    assert!(matches!(reply, Err(RequestError::RepliesLost(_))), "{reply:?}");
    let again = soon("the outcome", requester.request("y", LONG)).await;
    assert!(matches!(again, Err(RequestError::RepliesLost(_))), "{again:?}");
}

#[tokio::test(start_paused = true)]
async fn the_first_reply_reaches_a_reply_topic_that_was_created_again() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let mut responder = responder(&client).await;
    for round in ["first", "second"] {
        cluster.create("replies", 1);
        let witness = client.producer("replies").build().await.expect("a producer");
        let requester = client.requester("t").reply_topic("replies").build().await.expect("a requester");
        let respond = async { drop(next(&mut responder).await.reply(round).await.expect("accepted")) };
        let (reply, ()) = soon("a reply", async { tokio::join!(requester.request("x", LONG), respond) }).await;
        assert_eq!(text(&reply.expect("a reply")), round);

        cluster.edit_all(|state| state.topics.remove("replies"));
        soon("the deletion", witness.topic_deleted()).await;
        // Let the responder see the deletion too.
        tokio::time::sleep(SHORT).await;
    }
}

#[tokio::test(start_paused = true)]
async fn close_fails_waiting_requests() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let requester = requester(&client).await;
    let closing = async {
        until("it waits", || requester.stats().waiting == 1).await;
        requester.close().await
    };
    let (reply, closed) = soon("closed", async { tokio::join!(requester.request("x", LONG), closing) }).await;
    closed.expect("delivered");
    assert!(matches!(reply, Err(RequestError::Closed)), "{reply:?}");
    assert!(matches!(requester.clone().request("y", LONG).await, Err(RequestError::Closed)));
    // A producer passed to the builder stays open, and must be for the request topic.
    let producer = client.producer("t").build().await.expect("a producer");
    let requester = client.requester("t").producer(producer.clone()).build().await.expect("a requester");
    requester.close().await.expect("nothing to deliver");
    producer.send("still open").await.expect("accepted").await.expect("stored");
    let other = client.requester("u").producer(producer).build().await.expect_err("another topic");
    assert!(other.to_string().contains("the topic of the requests"), "{other}");
    drop(cluster);
}

#[tokio::test(start_paused = true)]
async fn an_unusable_reply_address_is_refused() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let producer = client.producer("t").build().await.expect("a producer");
    let asks = |topic: &'static str| Record::new("x").header("busbar-reply-to", topic);
    for record in
        [Record::new("no request"), asks("a b"), asks("nowhere"), asks("t").header("busbar-reply-partition", "7")]
    {
        producer.send(record).await.expect("accepted").await.expect("stored");
    }
    let mut responder = client.responder("t").from(StartAt::Earliest).build().await.expect("a responder");
    let mut refused = Vec::new();
    for _ in 0..3 {
        refused.push(next(&mut responder).await.reply("y").await.expect_err("an unusable address"));
    }
    assert_eq!(responder.non_requests(), 1);
    assert!(matches!(&refused[0], ReplyError::Address(_)), "{refused:?}");
    assert!(matches!(&refused[1], ReplyError::Topic { topic, .. } if topic == "nowhere"), "{refused:?}");
    assert!(matches!(&refused[2], ReplyError::Send(_)), "{refused:?}");
    assert_eq!((responder.stats().refused, responder.stats().topics), (3, 1));
    responder.close().await.expect("nothing to deliver");
    assert!(matches!(client.replier().reply(&read_one(&client).await, "y").await, Err(ReplyError::NotAsked)));
    drop(cluster);
}

#[tokio::test(start_paused = true)]
async fn replies_to_more_topics_than_a_replier_keeps_producers_for_are_all_delivered() {
    const TOPICS: usize = limits::REPLY_TOPICS_MAX + 16;
    let (cluster, client) = Cluster::with_topic(1).await;
    let producer = client.producer("t").build().await.expect("a producer");
    for number in 0..TOPICS {
        let topic = format!("replies-{number}");
        cluster.create(&topic, 1);
        let request = Record::new("x").header("busbar-reply-to", topic);
        producer.send(request).await.expect("accepted").await.expect("stored");
    }
    let mut consumer = client.consumer("t").build().await.expect("a consumer");
    let mut requests = Vec::new();
    for _ in 0..TOPICS {
        requests.push(soon("a request", consumer.next()).await.expect("readable").expect("not closed"));
    }
    // Reply to all at once, so that the first producers are evicted while they are being built.
    let replier = client.replier();
    let replies = join_all(requests.iter().map(|request| replier.reply(request, "y")));
    for reply in soon("all replies", replies).await {
        soon("delivery", reply.expect("accepted")).await.expect("stored");
    }
    assert_eq!((replier.stats().replies, replier.stats().topics), (TOPICS as u64, limits::REPLY_TOPICS_MAX as u64));

    // `close` also waits for evicted producers, which are the slowest here.
    cluster.edit_all(|state| {
        for (_, topic) in state.topics.iter_mut().filter(|(name, _)| name.starts_with("replies-")).take(TOPICS) {
            topic.partitions[0].publish_faults.push_back(PublishFault::Slow(SHORT));
        }
    });
    let replier = client.replier();
    let replies = soon("all replies", join_all(requests.iter().map(|request| replier.reply(request, "z")))).await;
    soon("close", replier.close()).await.expect("all delivered");
    for reply in replies.into_iter().map(|reply| reply.expect("accepted")) {
        assert!(matches!(reply.outcome(), Some(Ok(_))), "{reply:?}");
    }
}

async fn read_one(client: &Client) -> busbar_client::ConsumedRecord {
    let mut consumer = client.consumer("t").build().await.expect("a consumer");
    soon("next", consumer.next()).await.expect("readable").expect("not closed")
}

/// Returns this process's resident memory in bytes, if the system reports it.
fn resident_bytes() -> Option<u64> {
    let pages: u64 = std::fs::read_to_string("/proc/self/statm").ok()?.split(' ').nth(1)?.parse().ok()?;
    Some(pages * 4096)
}

/// `cargo nextest run -p busbar-client --test client outstanding --no-capture` prints the figures.
#[tokio::test(start_paused = true)]
async fn outstanding_requests_of_a_stopped_broker_all_end_with_a_report() {
    const REQUESTS: usize = 20_000;
    const WITHIN: Duration = Duration::from_secs(1);
    for frozen in [false, true] {
        let (cluster, client) = Cluster::with_topic(1).await;
        let requester = client.requester("t").in_flight(REQUESTS).build().await.expect("a requester");
        requester.request("warm", SHORT).await.expect_err("no responder replies");
        if frozen {
            (1..=2).for_each(|node| cluster.freeze(node, true));
        } else {
            cluster.kill(1);
            cluster.kill(2);
        }
        let before = resident_bytes();
        let started = Instant::now();
        let ask = || {
            let requester = requester.clone();
            async move { requester.request(Record::new(vec![7; 100]), WITHIN).await }
        };
        let future_bytes = std::mem::size_of_val(&ask());
        let mut asked: FuturesUnordered<_> = (0..REQUESTS).map(|_| ask()).collect();
        let mut ended = 0;
        let mut statuses = [0_usize; 4];
        let mut peak = before;
        let mut last = Duration::ZERO;
        // Within a task's budget, each poll would visit all requests and advance only a few.
        while let Some(reply) = soon("the next one ends", unconstrained(asked.next())).await {
            let Err(RequestError::Deadline(report)) = reply else { panic!("{reply:?}") };
            match *report.status() {
                RequestStatus::BufferFull => statuses[0] += 1,
                RequestStatus::InFlight => statuses[1] += 1,
                RequestStatus::Failed(ref error) if error.has_no_side_effects() => statuses[2] += 1,
                RequestStatus::Failed(_) => statuses[3] += 1,
                ref other => panic!("{other:?}"),
            }
            if ended % 2_000 == 0 {
                peak = peak.max(resident_bytes());
            }
            ended += 1;
            last = last.max(report.took());
        }
        let all = started.elapsed();
        let stats = requester.stats();
        let grown = peak.zip(before).map(|(peak, before)| peak.saturating_sub(before) >> 20);
        println!(
            "frozen {frozen}: {ended} requests ended after {all:?}, the last {last:?} after its call; buffer full, in flight, \
             not sent, unknown: {statuses:?}; a future has {future_bytes} bytes; memory grew by {grown:?} MiB"
        );
        assert_eq!((ended, stats.deadlines, stats.waiting), (REQUESTS, REQUESTS as u64 + 1, 0));
        if cfg!(target_os = "linux") {
            let mib = grown.expect("Linux reports the resident memory");
            assert!(mib < 200, "memory grew by {mib} MiB");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_keeps_its_delivery_and_expiry_times() {
    let (_cluster, client) = Cluster::with_topic(1).await;
    let mut responder = responder(&client).await;
    let requester = requester(&client).await;

    let record = Record::new("later").deliver_after(Duration::from_secs(1)).ttl(Duration::from_secs(61));
    let request = tokio::select! {
        request = next(&mut responder) => request,
        ended = requester.request(record, LONG) => panic!("the request ended without a responder: {ended:?}"),
    };

    let due_ms = request.deliver_at_ms().expect("a delivery time");
    assert_eq!(request.expires_at_ms(), Some(due_ms + 60_000));
}
