//! Where a way differs from the others on purpose. The manual shows this table.

use super::ways::Way::{self, *};

const MANUAL: &str = include_str!("../../../../docs/reference/DELIVERY.md");

pub(super) struct Difference {
    /// The numbers of the rules in the manual.
    rules: &'static str,
    ways: &'static [Way],
    behaviour: &'static str,
    reason: &'static str,
}

/// Declares the rows, so that none can be missing from `TABLE`.
macro_rules! table {
    ($($name:ident = $row:expr;)*) => {
        $(pub(super) const $name: Difference = $row;)*
        const TABLE: &[Difference] = &[$($name),*];
    };
}

table! {
    NEEDS_A_SUCCESS = Difference {
        rules: "1",
        ways: &[PushGroup, PushQueue],
        behaviour: "A failure counts only while other records or a health check succeed, whatever the limit and the \
            grace period. So a lone bad record waits.",
        reason: "Push promises that an outage of any length makes no dead letters.",
    };

    BELIEVES_ANY_SUCCESS = Difference {
        rules: "1",
        ways: &[PushGroup],
        behaviour: "A partial outage makes dead letters, unless the service responds with 503.",
        reason: "Push has no grace period of its own, and takes any success as proof that the service works.",
    };

    IGNORES_CRASHES = Difference {
        rules: "1",
        ways: &[PushGroup],
        behaviour: "A crash of the sidecar uses up no delivery, and makes no suspects.",
        reason: "No record can crash the sidecar. A queue's broker can't tell a sidecar from another worker.",
    };

    REPLIES_WITH_ERRORS = Difference {
        rules: "1, 2, 3, 6",
        ways: &[Responder],
        behaviour: "An error or a panic becomes an error reply, and the request is done. There is no retry or dead \
            letter, and no failure for a breaker or a canary.",
        reason: "The requester is waiting, and decides whether to retry.",
    };

    CANNOT_SAY_UNAVAILABLE = Difference {
        rules: "1",
        ways: &[KafkaShare],
        behaviour: "A worker can't report a dependency as unavailable.",
        reason: "Kafka's protocol has no such acknowledgement.",
    };

    KEEPS_KAFKAS_LIMIT = Difference {
        rules: "1",
        ways: &[KafkaShare],
        behaviour: "Without a breaker, a grace period starts only if three records on one node fail or wait.",
        reason: "Kafka's applications rely on the delivery count.",
    };

    SLOWS_DOWN_ITSELF = Difference {
        rules: "1",
        ways: &[PushGroup, PushQueue],
        behaviour: "A 503 slows down all requests, and shows as a pause of the sidecar instead of as unavailable records.",
        reason: "A 503 may also mean an overload.",
    };

    FIXED_GRACE = Difference {
        rules: "1",
        ways: &[HttpGroup],
        behaviour: "The length of the grace period can't be set.",
        reason: "Pulls share a member, which runs on a node.",
    };

    SUSPECTS_IN_ORDER = Difference {
        rules: "2",
        ways: Way::GROUPS,
        behaviour: "After a crash, a partition's suspects go before its newer records.",
        reason: "A partition has one owner, so no other member can take the suspects.",
    };

    ONE_AT_A_TIME = Difference {
        rules: "2",
        ways: &[ExecGroup, ExecQueue],
        behaviour: "One command runs at a time, so a long job delays the next.",
        reason: "The commands share stdout.",
    };

    NO_PRIORITIES = Difference {
        rules: "2",
        ways: &[HttpGroup, HttpQueue, KafkaShare, Responder],
        behaviour: "There are no priorities.",
        reason: "The application chooses which topic to ask.",
    };

    OWNS_PARTITIONS = Difference {
        rules: "4",
        ways: Way::GROUPS,
        behaviour: "A rate limit charges a record when it is fetched, and refunds nothing. A paused member keeps its \
            partitions.",
        reason: "A member reads ahead, and redelivers from its own memory.",
    };

    CANNOT_PAUSE = Difference {
        rules: "4",
        ways: &[PushGroup, PushQueue, ExecGroup, ExecQueue, HttpGroup, HttpQueue, KafkaShare],
        behaviour: "There is no call to pause.",
        reason: "Stop the command, or stop pulling.",
    };

    NO_LEASE_OPTION = Difference {
        rules: "5",
        ways: &[PushGroup, ExecGroup],
        behaviour: "No flag sets a lease that is shorter than a job.",
        reason: "The command renews its leases, and the session timeout detects its crash.",
    };

    KEEPS_REQUESTS = Difference {
        rules: "5",
        ways: &[PushGroup, PushQueue],
        behaviour: "A sidecar that is cut off lets its requests run until their timeout.",
        reason: "Closing the connection would not stop the service's work.",
    };

    OWN_LOOP = Difference {
        rules: "5, 6",
        ways: &[HttpGroup, HttpQueue, KafkaShare],
        behaviour: "The application renews leases, cancels handlers and catches panics itself.",
        reason: "No code of Busbar runs in the application.",
    };

    GETS_NO_REPLAY = Difference {
        rules: "6",
        ways: &[KafkaShare],
        behaviour: "A replay needs `--republish`.",
        reason: "Kafka's clients read only the topics that they name.",
    };

    NO_KEY_ORDER = Difference {
        rules: "6",
        ways: &[Responder],
        behaviour: "Records with the same key may run at once, or overtake a retry.",
        reason: "Requests are independent by default. Use `key_order()` in `group_with`.",
    };
}

impl Difference {
    pub(super) fn applies_to(&self, way: Way) -> bool {
        self.ways.contains(&way)
    }

    fn way_names(&self) -> String {
        if self.ways == Way::GROUPS {
            return "all on a group".to_owned();
        }

        let name = |way: &Way| {
            let covers_family =
                Way::all().filter(|other| family(*other) == family(*way)).all(|other| self.applies_to(other));
            let kind = if way.is_queue() { "queue" } else { "group" };
            if covers_family { family(*way).to_owned() } else { format!("{} on a {kind}", family(*way)) }
        };
        let mut names: Vec<String> = self.ways.iter().map(name).collect();
        names.dedup();
        names.join(", ")
    }
}

fn family(way: Way) -> &'static str {
    match way {
        WorkerGroup | WorkerQueue => "worker",
        PushGroup | PushQueue => "push",
        ExecGroup | ExecQueue => "`sub --exec`",
        HttpGroup | HttpQueue => "HTTP",
        KafkaShare => "Kafka",
        Responder => "responder",
    }
}

#[test]
fn the_manual_shows_the_table() {
    let mut table = "| rule | way | difference | reason |\n|---|---|---|---|\n".to_owned();
    for row in TABLE {
        table += &format!("| {} | {} | {} | {} |\n", row.rules, row.way_names(), row.behaviour, row.reason);
    }

    assert!(MANUAL.ends_with(&table), "docs/reference/DELIVERY.md must end with:\n{table}");
}
