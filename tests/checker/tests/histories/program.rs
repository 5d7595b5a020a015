//! The `busbar-checker` program: it reads JSON lines and returns a report and an exit code.

use std::{
    io::Write as _,
    process::{Command, Output, Stdio},
};

use busbar_checker::{Event, Kind};

use crate::history::History;

fn run(input: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_busbar-checker"));
    let child = command.arg("-").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.expect("run busbar-checker");
    child.stdin.take().expect("its input").write_all(input.as_bytes()).expect("write the history");
    child.wait_with_output().expect("its output")
}

fn lines(history: &History) -> String {
    history.events.iter().map(|event| serde_json::to_string(event).expect("an event as JSON") + "\n").collect()
}

#[test]
fn the_exit_code_reflects_the_verdict() {
    let sent = History::new().sent(1, &[(0, 10), (1, 11)]);
    for (history, code, expected) in [
        (lines(&sent.clone().end(&[(0, 10), (1, 11)])), 0, "verdict      clean"),
        (lines(&sent.clone().end(&[(0, 10)])), 1, "unseen in t-0: 11 was acknowledged at offset 1"),
        (lines(&sent), 2, "verdict      void"),
        (String::new(), 2, "nothing was acknowledged"),
        ("{\"time\":1}\n".to_owned(), 2, "line 1: missing field"),
    ] {
        let output = run(&history);
        let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn events_round_trip_through_json() {
    let history = History::new()
        .sent(1, &[(0, 10)])
        .poll_below(5, &[(0, 10)], Some(1))
        .assign(5, &[(0, 3), (1, 4)])
        .assign(6, &[])
        .commit(5, Kind::Fail, 1, 3)
        .replica(2, &[(0, 77)])
        .fault(Kind::Invoke, "kill leader")
        .end(&[(0, 10)]);
    for event in &history.events {
        let line = serde_json::to_string(event).expect("an event as JSON");
        assert_eq!(serde_json::from_str::<Event>(&line).expect("an event"), *event, "{line}");
    }
    let line = serde_json::to_string(&history.events[1]).expect("an event as JSON");
    assert_eq!(line, r#"{"time":1000,"process":1,"type":"ok","f":"send","key":"t-0","value":10,"offset":0}"#);
    for bad in [
        r#"{"time":1,"process":1,"type":"ok","f":"send","key":"t-0"}"#,
        r#"{"time":1,"process":1,"type":"ok","f":"commit","key":"t-0","offset":1}"#,
        r#"{"time":1,"process":1,"type":"ok","f":"poll","key":"t-0","other":1}"#,
    ] {
        assert!(serde_json::from_str::<Event>(bad).is_err(), "{bad}");
    }
}
