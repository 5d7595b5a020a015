//! The paths of keys, on the broker in memory.

use busbar_client::TopicOptions;
use serde_json::{Value, json};

use crate::testing::{Api, Reply};

const KEY: &str = "/v1/topics/t/keys/k";

impl Api {
    async fn put(&self, headers: &[(&str, &str)], value: &str) -> Reply {
        self.send("PUT", KEY, headers, value).await
    }

    /// The values in one page of the history of [`KEY`], and the page.
    async fn history(&self, query: &str) -> (Value, Value) {
        let page = self.get(&format!("{KEY}/history?{query}")).await.json();
        let items = page["items"].as_array().unwrap_or_else(|| panic!("{page}"));
        (items.iter().map(|item| item["record"]["value"].clone()).collect(), page)
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_is_created_replaced_and_deleted_by_its_entity_tag() {
    let api = Api::start().await;
    assert_eq!(api.get(KEY).await.json()["code"], "NOT_FOUND");
    let created = api.put(&[("if-none-match", "*")], "a").await;
    assert_eq!(created.status, 201, "{created:?}");
    let first = created.tag();
    assert_eq!(created.json()["version"].to_string(), first);

    let second = api.put(&[("if-match", &first)], "b").await.tag();
    let stale = api.put(&[("if-match", &first)], "lost").await;
    assert_eq!((stale.status, stale.tag()), (412, second.clone()));
    assert_eq!(stale.json()["current_version"].to_string(), second);
    assert_eq!(stale.json()["side_effects"], "none");

    let read = api.get(KEY).await;
    assert_eq!((read.tag(), read.body), (second.clone(), "b".into()));
    assert_eq!(api.send("DELETE", KEY, &[("if-match", &first)], "").await.status, 412);
    assert_eq!(api.send("DELETE", KEY, &[("if-match", &second)], "").await.status, 204);
    assert_eq!(api.send("GET", KEY, &[("if-match", &second)], "").await.status, 404);
    let absent = api.put(&[("if-match", "*")], "lost").await;
    assert_eq!((absent.status, absent.json().get("current_version")), (412, Some(&Value::Null)));
    assert_eq!(api.history("").await.0, json!(["a", "b", null]));
}

#[tokio::test(start_paused = true)]
async fn preconditions_follow_rfc_9110() {
    let api = Api::start().await;
    let old = api.put(&[], "old").await.tag();
    // `NOW` is the key's current tag. The statuses are those of a read and of a write.
    for (headers, statuses) in [
        ("if-match: *", [200, 200]),
        ("if-match: OLD, \"a,b\",, NOW", [200, 200]),
        ("if-match: OLD|if-match: NOW", [200, 200]),
        ("if-match: BARE", [200, 200]),
        ("if-match: W/NOW", [412, 412]),
        ("if-match: \"foreign\"", [412, 412]),
        ("if-match: \"0BARE\"", [412, 412]),
        ("if-none-match: *", [304, 412]),
        ("if-none-match: OLD, W/NOW", [304, 412]),
        ("if-none-match: OLD, \"foreign\"", [200, 200]),
        ("if-match: NOW|if-none-match: NOW", [304, 412]),
        ("if-match: OLD|if-none-match: NOW", [412, 412]),
        ("if-match: ", [400, 400]),
        ("if-none-match: 7", [400, 400]),
        ("if-none-match: *, OLD", [400, 400]),
        ("if-unmodified-since: Tue, 05 Jan 2027 00:00:00 GMT", [200, 400]),
        ("if-unmodified-since: Tue, 05 Jan 2027 00:00:00 GMT|if-match: NOW", [200, 200]),
    ] {
        let now = api.put(&[], "now").await.tag();
        let lines = headers.replace("OLD", &old).replace("NOW", &now).replace("BARE", now.trim_matches('"'));
        let lines = Vec::from_iter(lines.split('|').filter_map(|line| line.split_once(": ")));
        let read = api.send("GET", KEY, &lines, "").await;
        let written = api.put(&lines, "new").await;
        assert_eq!([read.status, written.status], statuses, "{headers}: {read:?} {written:?}");
        assert_eq!(api.get(KEY).await.body == "new", written.status == 200, "{headers}");
    }
}

#[tokio::test(start_paused = true)]
async fn of_concurrent_writers_one_has_the_version_but_all_find_the_key() {
    let api = Api::start().await;
    let tag = api.put(&[], "a").await.tag();
    for (condition, stored) in [(tag.as_str(), 1), ("*", 8)] {
        let headers = [("if-match", condition)];
        let replies = futures::future::join_all((0..8).map(|_| api.put(&headers, "b"))).await;
        let count = |status| replies.iter().filter(|reply| reply.status == status).count();
        assert_eq!([count(200), count(412)], [stored, 8 - stored], "{replies:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mismatch_names_a_tag_that_a_proxy_has_made_weak() {
    let api = Api::start().await;
    let old = api.put(&[], "a").await.tag();
    let now = api.put(&[], "b").await.tag();
    for (tag, is_weak) in [(format!("W/{now}"), true), (old, false)] {
        let refused = api.put(&[("if-match", &tag)], "c").await;
        assert_eq!(refused.status, 412);
        assert_eq!(refused.detail().contains("weak tag"), is_weak, "{refused:?}");
    }
    assert_eq!(api.get(KEY).await.headers["cache-control"], "no-store, no-transform");
}

#[tokio::test(start_paused = true)]
async fn a_repetition_gets_the_first_result_whatever_the_key_has_become() {
    let api = Api::start().await;
    for (id, method, condition, status) in [
        ("1", "PUT", ("if-none-match", "*"), 201),
        ("2", "PUT", ("if-match", "*"), 200),
        ("3", "PUT", ("if-none-match", "\"foreign\""), 200),
        ("4", "DELETE", ("if-match", "*"), 204),
    ] {
        let headers = [("idempotency-key", id), condition];
        let body = if method == "PUT" { id } else { "" };
        let first = api.send(method, KEY, &headers, body).await;
        let again = api.send(method, KEY, &headers, body).await;
        assert_eq!([first.status, again.status], [status; 2], "{id}: {first:?} {again:?}");
        assert_eq!(first.body, again.body);
    }

    assert_eq!(api.put(&[("idempotency-key", "1"), ("if-none-match", "*")], "other").await.status, 422);
    assert_eq!(api.put(&[("idempotency-key", "1"), ("if-match", "*")], "1").await.status, 422);
    assert_eq!(api.history("").await.0, json!(["1", "2", "3", null]));
}

#[tokio::test(start_paused = true)]
async fn a_lost_response_is_no_mismatch() {
    let api = Api::start().await;
    let headers = [("idempotency-key", "1"), ("if-none-match", "*")];
    api.broker.lose_acknowledgements("t");
    let lost = api.put(&headers, "a").await;
    assert_eq!((lost.status, &lost.json()["side_effects"]), (504, &json!("possible")), "{lost:?}");
    api.broker.recover();
    assert_eq!(api.put(&headers, "a").await.status, 201);
    assert_eq!(api.history("").await.0, json!(["a"]));
}

#[tokio::test(start_paused = true)]
async fn any_bytes_are_a_key() {
    let api = Api::start().await;
    let cases: [(&str, &[u8]); 7] = [
        ("a%2Fhistory", b"a/history"),
        ("a+b.json%20%25", b"a+b.json %"),
        ("%ff%00", b"\xff\0"),
        ("Li4?base64=true", b".."),
        ("-_8?base64=true", b"\xfb\xff"),
        ("%2B%2F4%3D?base64=true", b"\xfb\xfe"),
        ("=?base64=true", b""),
    ];
    for (segment, key) in cases {
        let path = format!("/v1/topics/t/keys/{segment}");
        let stored = api.send("PUT", &path, &[], segment).await;
        assert_eq!(stored.status, 200, "{segment}: {stored:?}");
        assert_eq!(api.client.keys("t").get(key).await.unwrap().unwrap().value(), segment);
        assert_eq!(api.get(&path).await.body, segment);
    }

    // A 404 would say that the key is absent.
    for segment in ["a/b", "", "*?base64=true"] {
        assert_eq!(api.get(&format!("/v1/topics/t/keys/{segment}")).await.status, 400, "{segment}");
    }
    assert_eq!(api.put(&[("busbar-key", "other")], "a").await.status, 400);
}

#[tokio::test(start_paused = true)]
async fn a_value_keeps_its_bytes_and_never_becomes_a_page() {
    let api = Api::start().await;
    let value = "<p>a</p>\n{}\n";
    for (stated, served) in [
        ("text/html", "application/octet-stream"),
        ("text/javascript", "application/octet-stream"),
        ("image/svg+xml", "application/octet-stream"),
        ("application/x-ndjson", "application/octet-stream"),
        ("text/plain; a=b, text/html", "text/plain; charset=utf-8"),
        ("Application/JSON; charset=utf-8", "application/json"),
    ] {
        api.put(&[("content-type", stated)], value).await;
        let Reply { headers, body, .. } = api.get(KEY).await;
        assert_eq!(body, value);
        assert_eq!(headers["content-type"], served);
        assert_eq!(headers["x-content-type-options"], "nosniff");
        assert!(headers["content-security-policy"].to_str().unwrap().ends_with("sandbox"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_in_json_has_its_headers_and_its_version() {
    let api = Api::start().await;
    let path = format!("{KEY}/record");
    let record = json!({"value_base64": "/w==", "headers": [{"name": "h", "value": "1"}]});
    let stored = api.send("PUT", &path, &[], &record.to_string()).await.json();
    let read = api.get(&path).await.json();
    assert_eq!(read["version"], stored["version"]);
    assert_eq!(read["record"]["headers"], record["headers"]);
    assert_eq!(api.get(KEY).await.body, b"\xff"[..]);

    assert_eq!(api.send("PUT", &path, &[], &read["record"].to_string()).await.status, 200);
    for body in [r#"{"value":null}"#, r#"{"key":"other","value":""}"#, r#"{"value":"","version":"7"}"#] {
        assert_eq!(api.send("PUT", &path, &[], body).await.status, 400, "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_history_has_pages_in_both_orders_and_ends_with_its_topic() {
    let api = Api::start().await;
    for value in ["a", "b", "c"] {
        api.put(&[], value).await;
    }

    let mut cursor = String::new();
    for (order, pages) in [("false", json!([["a", "b"], ["c"]])), ("true", json!([["c", "b"], ["a"]]))] {
        let (first, page) = api.history(&format!("limit=2&newest_first={order}")).await;
        cursor = page["next"].as_str().unwrap().to_owned();
        let (second, page) = api.history(&format!("limit=2&newest_first={order}&after={cursor}")).await;
        assert_eq!(json!([first, second]), pages);
        assert_eq!(page["next"], Value::Null);
    }

    let old = api.get(KEY).await.tag();
    api.client.admin().delete_topic("t").await.unwrap();
    api.create_topic().await;
    for value in ["x", "y", "z"] {
        assert_eq!(api.put(&[], value).await.status, 200);
    }
    assert_eq!(api.put(&[("if-match", &old)], "lost").await.status, 412);
    assert_eq!(api.get(&format!("{KEY}/history?after={cursor}")).await.status, 409);
}

#[tokio::test(start_paused = true)]
async fn a_topic_without_the_index_has_no_absent_keys() {
    let api = Api::start().await;
    api.client.ensure_topic("plain", TopicOptions::default()).await.unwrap();
    for method in ["GET", "PUT", "DELETE"] {
        let reply = api.send(method, "/v1/topics/plain/keys/k", &[], "").await;
        assert_eq!((reply.status, &reply.json()["reason"]), (409, &json!("NO_KEY_INDEX")), "{method}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_publish_reports_a_full_disk_before_its_timeout() {
    let api = Api::start().await;
    api.broker.refuse_publishes("t", busbar_client::Reason::DiskFull);
    let publish = "/v1/topics/t/records";
    let plain = [("busbar-key", "k")];
    let once = [plain[0], ("idempotency-key", "once")];
    // The repetition shows that earlier refusals have not opened a circuit breaker.
    let requests =
        [("POST", publish, &plain[..]), ("POST", publish, &plain), ("POST", publish, &once), ("PUT", KEY, &[])];
    for (method, path, headers) in requests {
        let started = tokio::time::Instant::now();
        let refused = api.send(method, path, headers, "v").await;
        assert_eq!((refused.status, &refused.json()["reason"]), (507, &json!("DISK_FULL")), "{method} {headers:?}");
        assert!(started.elapsed().as_secs() < 10, "{method} {headers:?} has waited for a timeout");
    }

    api.broker.recover();
    assert_eq!(api.send("POST", publish, &plain, "v").await.status, 200);
}
