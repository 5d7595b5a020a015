//! Every operation of the API against options that it would ignore, and against names that change its path.

use busbar_client::TopicOptions;

use super::*;
use crate::testing::Api;

const DATE: &str = "Tue, 05 Jan 2027 00:00:00 GMT";

fn operations() -> Vec<(String, Operation)> {
    let Operations(by_path) = Operations::of(&openapi::complete(&crate::api().into_openapi()));
    let all = by_path.into_iter().flat_map(|(path, all)| all.into_iter().map(move |it| (path.clone(), it)));
    Vec::from_iter(all)
}

/// All paths of a template whose parameters have any of the `names`.
fn paths(template: &str, names: &[&str]) -> Vec<String> {
    let mut paths = vec![String::new()];
    for segment in template.split('/').skip(1) {
        let choices = if segment.starts_with('{') { names } else { &[segment][..] };
        paths = paths.iter().flat_map(|path| choices.iter().map(move |choice| format!("{path}/{choice}"))).collect();
    }
    paths
}

#[tokio::test(start_paused = true)]
async fn every_operation_refuses_what_it_would_ignore() {
    let api = Api::start().await;
    let operations = operations();
    assert!(operations.len() > 60);
    for (template, operation) in operations {
        let path = paths(&template, &["1"]).remove(0);
        let method = operation.method.as_str();
        let refuses = async |path: &str, headers: &[(&str, &str)], body: &str, status: u16, cause: &str| {
            let reply = api.send(method, path, headers, body).await;
            assert_eq!(reply.status, status, "{method} {path} {headers:?} {body}: {reply:?}");
            assert!(reply.detail().to_lowercase().contains(cause), "{method} {path} {headers:?} {body}: {reply:?}");
        };

        refuses(&format!("{path}?planted=1"), &[], "", 400, "planted").await;
        for name in &operation.query {
            refuses(&format!("{path}?{name}s=1"), &[], "", 400, &format!("mean the query parameter {name}?")).await;
        }
        for name in operation.fields.iter().filter(|name| !operation.query.contains(name)) {
            refuses(&format!("{path}?{name}=1"), &[], "", 400, "did you mean").await;
        }
        // A publish opens its topic before it reads the body.
        let existing = path.replace("/topics/1/", "/topics/t/");
        if !operation.has_body || !operation.fields.is_empty() {
            let body = if template.ends_with("/batch") { r#"{"records":[],"planted":1}"# } else { r#"{"planted":1}"# };
            refuses(&existing, &[], body, 400, if operation.has_body { "unknown" } else { "takes no field" }).await;
        }
        if operation.has_body {
            refuses(&existing, &[("content-encoding", "br")], "{}", 415, "gzip").await;
        }

        let mut headers = vec![
            ("busbar-planted", "1", 400),
            ("busbar_key", "k", 400),
            ("busbar-key", "k", 400),
            ("busbar-deliver-at", "0", 400),
            ("busbar-tombstone", "true", 400),
            ("if-match", "*", 400),
            ("if-none-match", "*", 400),
            ("last-event-id", "1", 400),
            ("expect", "102-processing", 417),
        ];
        if !operation.method.is_safe() {
            headers.push(("if-unmodified-since", DATE, 400));
            headers.push(("content-range", "bytes 0-0/2", 400));
            headers.push(("idempotency-key", "1", 400));
        }
        for (name, value, status) in headers.into_iter().filter(|(name, ..)| !operation.takes_header(name)) {
            refuses(&path, &[(name, value)], "", status, name).await;
        }
        refuses(&path, &[("transfer-encoding", "gzip, chunked")], "", 501, "transfer coding").await;
        for name in operation.headers.iter().filter(|name| !name.starts_with("if-")) {
            refuses(&path, &[(name, "1"), (name, "2")], "", 400, "several values").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_names_the_nearest_option_wherever_that_belongs() {
    let api = Api::start().await;
    let records = "/v1/topics/t/records";
    for (method, path, header, body, advice) in [
        ("POST", records, "x-busbar-deliver-at", "a", "the header busbar-deliver-at?"),
        ("POST", records, "busbar-deliver-after", "a", "the header busbar-deliver-at?"),
        ("POST", records, "busbar-idempotency-key", "a", "the header idempotency-key?"),
        ("POST", records, "busbar-atomic", "a", "the query parameter atomic?"),
        ("POST", records, "busbar-zone", "a", "busbar-header-NAME"),
        ("POST", "/v1/topics/t/records?key=k", "x-other", "a", "the header busbar-key?"),
        ("GET", records, "busbar-header-a", "", "takes no header"),
        ("POST", "/v1/topics/t/trim?dryRun=true", "x-other", r#"{"before":"end"}"#, "the JSON field dry_run?"),
        ("POST", "/v1/topics/t/trim", "x-other", r#"{"before":"end","dryrun":true}"#, "mean `dry_run`?"),
        ("DELETE", "/v1/policies/p", "x-other", r#"{"dry_run":true}"#, "the query parameter dry_run?"),
        ("DELETE", "/v1/topics/t/keys/k", "x-other", "a", "takes no body"),
    ] {
        let reply = api.send(method, path, &[(header, "1")], body).await;
        assert_eq!(reply.status, 400, "{path}: {reply:?}");
        assert!(reply.detail().contains(advice), "{path}: {reply:?}");
    }
    assert_eq!(api.send("HEAD", "/v1/topics/t/keys/k?planted", &[], "").await.status, 400);
    let events = [("accept", crate::events::BATCH)];
    assert_eq!(api.send("GET", "/v1/topics/t/records?format=record", &events, "").await.status, 400);
}

#[tokio::test(start_paused = true)]
async fn an_option_is_refused_where_the_rest_of_the_request_gives_it_no_effect() {
    let api = Api::start().await;
    let record = r#"{"key":"k","value":"a"}"#;
    for (path, media_type, body) in [
        ("/v1/topics/t/records", "application/x-ndjson", record.to_owned()),
        ("/v1/topics/t/batch", "application/json", format!("[{record}]")),
    ] {
        let reply = api.send("POST", path, &[("content-type", media_type), ("ce-type", "paid")], &body).await;
        assert_eq!(reply.status, 400, "{path}: {reply:?}");
        assert!(reply.detail().contains("Busbar-Header-ce_type"), "{path}: {reply:?}");
    }
    assert_eq!(api.get("/v1/topics/t/keys/k").await.status, 404);

    let reply = api.get("/v1/groups/g?descending=true").await;
    assert_eq!(reply.status, 400, "{reply:?}");
    assert!(reply.detail().contains("needs sort"), "{reply:?}");
}

#[tokio::test(start_paused = true)]
async fn headers_that_busbar_has_sent_or_that_change_nothing_pass() {
    let api = Api::start().await;
    let key = "/v1/topics/t/keys/k";
    let mut passed_on = Vec::from_iter(DELIVERY_HEADERS.map(|name| (name, "0")));
    passed_on.extend([("busbar-header-region", "eu"), ("busbar-possibly-stale", "true")]);
    let harmless = [("busbar-client-name", "shop"), ("expect", "100-Continue"), ("if-modified-since", DATE)];

    assert_eq!(api.send("PUT", key, &harmless, "a").await.status, 200);
    assert_eq!(api.send("GET", key, &passed_on, "").await.status, 200);
    let cached = [("if-none-match", "\"a\""), ("if-unmodified-since", DATE), ("idempotency-key", "1")];
    assert_eq!(api.send("GET", &format!("{key}/history"), &cached, "").await.status, 200);
    for body in ["{}", " { }\n", "null"] {
        assert_eq!(api.send("DELETE", key, &[], body).await.status, 204, "{body}");
    }

    api.client.ensure_topic("plain", TopicOptions::default()).await.unwrap();
    let stored = api.send("POST", "/v1/topics/plain/records", &passed_on, "a").await;
    assert_eq!(stored.status, 200, "{stored:?}");
    assert_eq!(api.get("/?utm_source=mail").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn a_time_in_the_wrong_unit_or_form_is_refused_wherever_it_is_written() {
    let api = Api::start().await;
    api.client.ensure_topic("store", TopicOptions::store()).await.unwrap();
    let refuses = async |method: &str, path: &str, headers: &[(&str, &str)], body: &str| {
        let reply = api.send(method, &format!("/v1/topics/store/{path}"), headers, body).await;
        assert_eq!(reply.status, 400, "{path} {headers:?} {body}: {reply:?}");
        assert!(reply.detail().contains("milliseconds"), "{path} {headers:?} {body}: {reply:?}");
    };

    // A `PUT` refuses the expiry of a record in any unit, and takes that of a key.
    for (name, of_key) in [("busbar-deliver-at", "busbar-deliver-at"), ("busbar-expires-at", "busbar-key-expires-at")] {
        for time in ["1900000000", "1900000000.5", "3600", "24h", "1900000000000000", "2040-01-01T00:00:00Z"] {
            // Only the request's own header takes RFC 3339.
            if !time.ends_with('Z') {
                refuses("POST", "records", &[("busbar-key", "k"), (name, time)], "a").await;
                refuses("PUT", "keys/k", &[(of_key, time)], "a").await;
            }
            let prefixed = format!("{HEADER_PREFIX}{name}");
            refuses("POST", "records", &[("busbar-key", "k"), ("idempotency-key", "1"), (&prefixed, time)], "a").await;

            let record = serde_json::json!({"key": "k", "value": "a", "headers": [{"name": name, "value": time}]});
            refuses("POST", "batch", &[], &format!(r#"[{{"key":"k","value":"first"}},{record}]"#)).await;
            refuses("PUT", "keys/k/record", &[], &record.to_string().replace(name, of_key)).await;
        }
    }
    assert_eq!(api.get("/v1/topics/store/keys/k").await.status, 404);
}

/// A path as httpx sends it, behind a proxy that merges slashes. Other clients keep a slash at the end, and no route
/// has one.
fn resolved(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

fn is_path_of(template: &str, path: &str) -> bool {
    template.split('/').count() == path.split('/').count()
        && template.split('/').zip(path.split('/')).all(|(wanted, found)| wanted.starts_with('{') || wanted == found)
}

#[tokio::test(start_paused = true)]
async fn no_name_in_a_path_turns_a_write_into_another() {
    let api = Api::start().await;
    api.client.ensure_topic("keys", TopicOptions { key_index: true, ..TopicOptions::default() }).await.unwrap();
    api.send("PUT", "/v1/topics/t/keys/record", &[], "kept").await;

    let writes = Vec::from_iter(operations().into_iter().filter(|(_, operation)| !operation.method.is_safe()));
    let mut turned = BTreeSet::new();
    for (template, operation) in &writes {
        let method = operation.method.as_str();
        let body = match template.rsplit('/').next() {
            Some("record") => r#"{"value":"lost"}"#,
            Some("configs") => r#"{"set":{}}"#,
            _ => "",
        };

        for meant in paths(template, &["t", "keys", ".", "..", "", "a%2Fb", "..%2F..%2Ft", "%2F"]) {
            let sent = resolved(&meant);
            let is_other = |(other, it): &&(String, Operation)| {
                it.method == operation.method && is_path_of(other, &sent) && sent != meant
            };
            if let Some((other, _)) = writes.iter().find(is_other) {
                let reply = api.send(method, &sent, &[], body).await;
                // No topic has a slash in its name.
                let statuses: &[u16] = if sent.contains("%2F") { &[400, 404] } else { &[400] };
                assert!(statuses.contains(&reply.status), "{method} {meant} as {sent}: {reply:?}");
                turned.insert(format!("{method} {template} as {other}"));
            }
            if meant.contains("//") {
                let reply = api.send(method, &meant, &[], body).await;
                assert!((400..500).contains(&reply.status), "{method} {meant}: {reply:?}");
            }
        }
    }

    let known = [
        "DELETE /v1/groups/{group}/evictions as /v1/groups/{group}",
        "DELETE /v1/topics/{topic}/keys/{key} as /v1/topics/{topic}",
        "PATCH /v1/topics/{topic}/configs as /v1/topics/{topic}",
        "PUT /v1/topics/{topic}/keys/{key}/record as /v1/topics/{topic}/keys/{key}",
    ];
    assert_eq!(Vec::from_iter(turned), known);
    assert_eq!(api.get("/v1/topics/t/keys/record").await.body, "kept");
}

#[tokio::test(start_paused = true)]
async fn an_ambiguous_request_works_once_it_is_stated_clearly() {
    let api = Api::start().await;
    let record = r#"{"value":"a"}"#;
    assert_eq!(api.send("PUT", "/v1/topics/t/keys/cmVjb3Jk?base64=true", &[], record).await.status, 200);
    assert_eq!(api.get("/v1/topics/t/keys/record").await.body, record);

    for name in ["plain", "keys"] {
        api.client.ensure_topic(name, TopicOptions::default()).await.unwrap();
    }
    for (rest, status) in [
        ("t?confirm=plain", 400),
        ("t?confirm=t", 200),
        ("plain?confirm=t", 400),
        ("plain", 200),
        ("keys", 400),
        ("keys?confirm=keys", 200),
    ] {
        let reply = api.send("DELETE", &format!("/v1/topics/{rest}"), &[], "").await;
        assert_eq!(reply.status, status, "{rest}: {reply:?}");
    }
}
