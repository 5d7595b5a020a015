//! The paths of a store, on the broker in memory: expiry, lists, watches, locks and timers.

use std::time::Duration;

use axum::body::BodyDataStream;
use busbar_client::{Keys, TopicOptions};
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::{Options, testing::Api};

const STORE: &str = "/v1/topics/s";
const EVENTS: (&str, &str) = ("accept", "text/event-stream");
const IN_2100: &str = "4102444800000";

/// A gateway whose topic `s` is a store.
async fn start(options: Options) -> (Api, Keys) {
    let api = Api::start_with(options).await;
    api.client.ensure_topic("s", TopicOptions { partitions: 2, ..TopicOptions::store() }).await.unwrap();
    let keys = api.client.keys("s");
    (api, keys)
}

/// The response of a watch.
struct Watch {
    body: BodyDataStream,
    unread: Vec<u8>,
    last_id: String,
}

impl Watch {
    async fn open(api: &Api, path: &str, headers: &[(&str, &str)]) -> Self {
        let response = api.open("GET", &format!("{STORE}/{path}"), headers, "").await;
        assert_eq!(response.status(), 200, "{path}");
        Self { body: response.into_body().into_data_stream(), unread: Vec::new(), last_id: String::new() }
    }

    async fn line(&mut self) -> String {
        let reading = async {
            loop {
                if let Some(end) = self.unread.iter().position(|&byte| byte == b'\n') {
                    return String::from_utf8(self.unread.drain(..=end).collect()).unwrap();
                }
                self.unread.extend(self.body.next().await.unwrap().unwrap());
            }
        };
        tokio::time::timeout(Duration::from_secs(600), reading).await.unwrap().trim().to_owned()
    }

    async fn json_line(&mut self) -> Value {
        serde_json::from_str(&self.line().await).unwrap()
    }

    /// The next Server-Sent Events: each one's name, or else its record as `KEY=VALUE`.
    async fn events(&mut self, count: usize) -> Vec<String> {
        let mut events = Vec::new();
        let mut event = None;
        for _ in 0..1000 {
            let line = self.line().await;
            match line.split_once(':') {
                Some(("id", id)) => self.last_id = id.trim().to_owned(),
                Some(("event", name)) => event = Some(name.trim().to_owned()),
                Some(("data", data)) if event.is_none() => event = Some(pair(&serde_json::from_str(data).unwrap())),
                Some(_) => {}
                None => events.extend(event.take()),
            }
            if events.len() == count {
                break;
            }
        }
        events
    }
}

fn pair(item: &Value) -> String {
    let record = &item["record"];
    let key = record["key"].as_str().or(record["key_base64"].as_str()).unwrap_or_else(|| panic!("{item}"));
    format!("{key}={}", record["value"].as_str().unwrap_or("null"))
}

#[tokio::test(start_paused = true)]
async fn the_preset_creates_a_store_and_contradicts_no_other_setting() {
    let api = Api::start().await;
    let created = api.send("POST", "/v1/topics", &[], r#"{"name":"s","store":true}"#).await.json();
    assert_eq!([&created["key_index"], &created["cleanup"]], [&json!(true), &json!("compact")], "{created}");
    for other in [r#""cleanup":"delete""#, r#""key_index":false"#] {
        let refused = api.send("POST", "/v1/topics", &[], &format!(r#"{{"name":"x","store":true,{other}}}"#)).await;
        assert_eq!(refused.status, 400, "{other}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_put_takes_an_expiry_that_reads_show_and_refuses_a_ttl() {
    let (api, _) = start(Options::default()).await;
    let key = format!("{STORE}/keys/k");
    let record = format!("{key}/record");
    assert_eq!(api.send("PUT", &key, &[("busbar-key-expires-at", "2100-01-01T00:00Z")], "a").await.status, 200);
    assert_eq!(api.get(&key).await.headers["busbar-key-expires-at"], IN_2100);
    let read = api.get(&record).await.json();
    assert_eq!(read["expires_at_ms"].to_string(), IN_2100);

    // The record that is sent back has the old expiry among its headers.
    api.send("PUT", &record, &[("busbar-key-expires-after", "1h")], &read["record"].to_string()).await.tag();
    let renewed = api.get(&record).await.json();
    let lifetime_ms = renewed["expires_at_ms"].as_i64().unwrap() - renewed["record"]["timestamp"].as_i64().unwrap();
    assert!(lifetime_ms.abs_diff(3_600_000) < 600_000, "{renewed}");

    for (method, headers, cause) in [
        ("PUT", &[("busbar-expires-at", IN_2100)][..], "Busbar-Key-Expires-After"),
        ("PUT", &[("busbar-key-expires-after", "30")], "such as 30s"),
        ("PUT", &[("busbar-key-expires-after", "0s")], "never expires"),
        ("PUT", &[("busbar-key-expires-after", "1s"), ("busbar-key-expires-at", IN_2100)], "not both"),
        ("DELETE", &[("busbar-key-expires-after", "1s")], "takes no expiry"),
    ] {
        let refused = api.send(method, &key, headers, "").await;
        assert_eq!(refused.status, 400, "{headers:?}");
        assert!(refused.detail().contains(cause), "{refused:?}");
    }
    assert_eq!(api.get(&record).await.json(), renewed);

    api.send("PUT", &key, &[], "for ever").await.tag();
    assert_eq!(api.get(&record).await.json().get("expires_at_ms"), None);
    let uncompacted = api.send("PUT", "/v1/topics/t/keys/k", &[("busbar-key-expires-after", "1s")], "a").await;
    assert_eq!(uncompacted.status, 400, "{uncompacted:?}");
}

#[tokio::test(start_paused = true)]
async fn a_list_has_the_current_values_of_any_prefix_in_pages() {
    let (api, keys) = start(Options::default()).await;
    for key in [&b""[..], b"..", b"a b/1", b"a b/2", b"a b/3", b"a+", b"\xfb\xff", "\u{fffd}".as_bytes()] {
        keys.put(key, "old").await.unwrap();
        keys.put(key, "v").await.unwrap();
    }
    keys.delete("a b/2").await.unwrap();

    for (query, wanted) in [
        ("prefix=", "=v ..=v a b/1=v a b/3=v a+=v \u{fffd}=v +/8==v"),
        ("prefix=a+b/", "a b/1=v a b/3=v"),
        ("prefix=a%2B", "a+=v"),
        ("prefix=..", "..=v"),
        ("prefix=%fb", "+/8==v"),
        ("prefix=+w==&base64=true", "+/8==v"),
        ("prefix=none", ""),
    ] {
        let mut found = Vec::new();
        let mut after = Some(String::new());
        while let Some(cursor) = after {
            let page = api.get(&format!("{STORE}/keys?{query}&limit=1&after={cursor}")).await.json();
            found.extend(page["items"].as_array().unwrap_or_else(|| panic!("{page}")).iter().map(pair));
            after = page["next"].as_str().map(str::to_owned);
            assert_eq!(page["items"].as_array().unwrap().len(), usize::from(!wanted.is_empty()), "{page}");
        }
        assert_eq!(found.join(" "), wanted, "{query}");
    }

    // The first is what a client makes of the key `.`, and the second of a watch of the key `..`.
    for path in ["keys", "watch", "keys?prefix=*&base64=true", "keys?prefix=&after=*"] {
        assert_eq!(api.get(&format!("{STORE}/{path}")).await.status, 400, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_gives_the_values_and_each_change_and_resumes_without_a_gap() {
    let (api, keys) = start(Options::default()).await;
    for (key, value) in [("a/2", "old"), ("a/2", "2"), ("a/1", "1"), ("b", "other")] {
        keys.put(key, value).await.unwrap();
    }

    let mut watch = Watch::open(&api, "watch?prefix=a/", &[EVENTS]).await;
    assert_eq!(watch.events(4).await, ["reset", "a/1=1", "a/2=2", "ready"]);
    keys.put("b", "other").await.unwrap();
    keys.put("a/1", "3").await.unwrap();
    assert_eq!(watch.events(1).await, ["a/1=3"]);
    let last_id = watch.last_id.clone();
    drop(watch);

    keys.put("a/2", "4").await.unwrap();
    keys.delete("a/2").await.unwrap();
    let resumption = [EVENTS, ("last-event-id", last_id.as_str())];
    let mut watch = Watch::open(&api, "watch?prefix=a/", &resumption).await;
    assert_eq!(watch.events(3).await, ["a/2=4", "a/2=null", "ready"]);
    drop(watch);

    api.client.admin().delete_topic("s").await.unwrap();
    assert_eq!(api.get(&format!("{STORE}/watch?prefix=")).await.status, 404);
    api.client.ensure_topic("s", TopicOptions::store()).await.unwrap();
    keys.put("a/9", "new").await.unwrap();
    let mut watch = Watch::open(&api, "watch?prefix=a/", &resumption).await;
    assert_eq!(watch.events(3).await, ["reset", "a/9=new", "ready"]);
    assert_eq!(api.send("GET", &format!("{STORE}/watch?prefix="), &[("last-event-id", "9f,7")], "").await.status, 400);
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_one_key_has_json_lines_and_no_longer_key() {
    let (api, keys) = start(Options::default()).await;
    keys.put("...", "longer").await.unwrap();
    let mut watch = Watch::open(&api, "keys/Li4/watch?base64=true", &[]).await;
    assert_eq!(watch.json_line().await, json!({"reset": {}}));
    assert_eq!(watch.json_line().await, json!({"ready": {}}));

    keys.put("...", "longer").await.unwrap();
    let version = keys.put("..", "v").await.unwrap();
    let change = watch.json_line().await;
    assert_eq!(pair(&change), "..=v");
    assert_eq!(change["version"], version.to_string());
}

#[tokio::test(start_paused = true)]
async fn watches_stay_within_the_memory_for_responses() {
    let (api, keys) = start(Options { response_bytes: 1 << 20, ..Options::default() }).await;
    for key in ["a/1", "a/2", "b"] {
        keys.put(key, "v".repeat(100 << 10)).await.unwrap();
    }
    let mut all = Watch::open(&api, "watch?prefix=", &[]).await;
    assert_eq!(all.json_line().await["error"]["reason"], "LIMIT_REACHED");

    // Clients that read nothing keep their values in the budget, until a further watch finds no room.
    let mut stalled = Vec::new();
    let refusal = loop {
        let mut watch = Watch::open(&api, "watch?prefix=a/", &[]).await;
        let first = watch.json_line().await;
        if first.get("reset").is_none() {
            break first;
        }
        stalled.push(watch);
        assert!(stalled.len() < 10);
    };
    assert_eq!(refusal["error"]["reason"], "OVERLOADED");

    // The values that fill the budget do not wait for room in it.
    for watch in &mut stalled {
        assert_eq!(watch.json_line().await["record"]["key"], "a/1");
        assert_eq!(watch.json_line().await["record"]["key"], "a/2");
        assert_eq!(watch.json_line().await, json!({"ready": {}}));
    }
    assert_eq!(Watch::open(&api, "watch?prefix=a/", &[]).await.json_line().await, json!({"reset": {}}));
}

#[tokio::test(start_paused = true)]
async fn a_lock_names_its_holder_to_reads_lists_and_watches() {
    let (api, keys) = start(Options::default()).await;
    let path = format!("{STORE}/keys/eu%2Fleader/holder");
    let free = json!({"holder": null});
    assert_eq!(api.get(&path).await.json(), free);
    let mut watch = Watch::open(&api, "keys/eu%2Fleader/holder/watch", &[]).await;
    assert_eq!(watch.json_line().await, free);

    let lock = keys.lock("eu/leader").value("web-1").acquire().await.unwrap();
    let held = json!({"holder": {"value": "web-1", "token": lock.token(), "lease_ms": 15_000}});
    assert_eq!(watch.json_line().await, held);
    assert_eq!(api.get(&path).await.json(), held);
    assert_eq!(api.get(&format!("{STORE}/keys?prefix=eu")).await.json()["items"][0]["lock"], held["holder"]);
    lock.release().await.unwrap();
    assert_eq!(watch.json_line().await, free);

    keys.put("eu/leader", "data").await.unwrap();
    assert_eq!(api.get(&path).await.status, 409);
    assert_eq!(watch.json_line().await["error"]["status"], 409);
}

#[tokio::test(start_paused = true)]
async fn a_timer_is_scheduled_and_cancelled_only_in_a_store() {
    let (api, keys) = start(Options::default()).await;
    let due = ("busbar-deliver-at", IN_2100);
    let schedule = format!("{STORE}/keys/k/schedule");
    let body = r#"{"value":"remind","headers":[{"name":"busbar-deliver-at","value":"0"}]}"#;
    assert!(api.send("POST", &schedule, &[], body).await.detail().contains("Busbar-Deliver-At"));
    let first = api.send("POST", &schedule, &[due, ("if-none-match", "*")], body).await.tag();
    assert_eq!(keys.get("k").await.unwrap().unwrap().deliver_at_ms(), IN_2100.parse().ok());

    let second = api.send("POST", &schedule, &[due], body).await.tag();
    let cancel = format!("{STORE}/keys/k/cancel");
    assert_eq!(api.send("POST", &cancel, &[("if-match", &first)], "").await.status, 412);
    let once = [("if-match", second.as_str()), ("idempotency-key", "c-1")];
    assert_eq!(api.send("POST", &cancel, &once, "").await.status, 204);
    assert_eq!(keys.version("k").await.unwrap(), None);

    assert_eq!(api.send("POST", &cancel, &[], "").await.status, 204);
    let paid = keys.put("k", "paid").await.unwrap();
    assert_eq!(paid.offset(), 3, "the cancel of an absent key stores nothing");
    assert_eq!(api.send("POST", &cancel, &[], "").await.status, 409);
    assert_eq!(api.send("POST", &cancel, &[("idempotency-key", "c-2")], "").await.status, 409);
    assert_eq!(api.send("POST", &cancel, &once, "").await.status, 204, "a repetition gets the first result");
    assert_eq!(keys.version("k").await.unwrap(), Some(paid));

    for (call, headers, body) in [("schedule", &[due][..], body), ("cancel", &[], "")] {
        let refused = api.send("POST", &format!("/v1/topics/t/keys/k/{call}"), headers, body).await;
        assert_eq!(refused.status, 409, "{call}");
        assert!(refused.detail().contains("has no timers"), "{refused:?}");
    }
    assert_eq!(api.get("/v1/topics/t/keys/k/history").await.json()["items"], json!([]));
}
