"""Writes down what a broker decides under seeded sets of ACLs. Given Kafka's transcript too, fails if they differ."""

import argparse
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

from authorizer import acls, probes
from authorizer.broker import Caller, broker
from clusters import SIDES
from oracle.codec import Message
from oracle.session import errors
from processes import eventually

SETS = 60
# The codes of a denial for a topic, a group, the cluster and a transactional id.
DENIALS = {29, 30, 31, 53}
# The topic that callers try to delete.
DELETED = "ab-deleted"
Entries = Iterator[tuple[str, object]]


def create_topic(admin: Caller, name: str) -> None:
    topic = {"Name": name, "NumPartitions": 1, "ReplicationFactor": 1}
    eventually("the topic is created", lambda: not errors(admin.call("CreateTopics", Topics=[topic], timeoutMs=60_000)))


def prepare(admin: Caller) -> None:
    create_topic(admin, DELETED)
    for name in acls.NAMES:
        create_topic(admin, name)
        admin.wait_for_topic(name, 1)
        admin.coordinator(name)
        admin.call("OffsetCommit", 0, 8, **probes.commit(name, name))
    admin.coordinator(probes.ACTIVE_GROUP)
    join: Message = {"GroupId": probes.ACTIVE_GROUP, "MemberId": "member", "RebalanceTimeoutMs": 60_000}
    join |= {"SubscribedTopicNames": ["b"], "TopicPartitions": []}
    eventually(
        "the member has its partition",
        lambda: (admin.call("ConsumerGroupHeartbeat", **join)["Assignment"] or {}).get("TopicPartitions"),
    )


def listed(admin: Caller, wanted: Message) -> list[str]:
    resources = admin.call("DescribeAcls", **wanted)["Resources"]
    return sorted(str(resource | {"Acls": acl}) for resource in resources for acl in resource["Acls"])


def settle(admin: Caller, mark: str) -> None:
    """Kafka applies changes later, in order. So it has all when it lists one more ACL, which matches nobody."""
    last = acls.acl(Random(0)) | {"ResourceType": 7, "ResourceName": mark}
    admin.call("CreateAcls", Creations=[last])
    eventually("the ACLs apply", lambda: listed(admin, acls.EVERYTHING | {"ResourceNameFilter": mark}))


def decisions(value: object) -> Iterator[str]:
    """The denials and the authorized operations in a response."""
    if isinstance(value, list):
        for item in value:
            yield from decisions(item)
    elif isinstance(value, dict):
        for field, item in value.items():
            is_denial = field.endswith("ErrorCode") and item in DENIALS
            if is_denial or field.endswith("AuthorizedOperations") or field == "ConnectionClosed":
                yield f"{field}={item}"
            yield from decisions(item)


def probe(admin: Caller, caller: Caller, random: Random) -> Entries:
    topic, group, producer = random.choices(acls.NAMES, k=3)
    for subject, requests in (
        (f"topic {topic}", probes.on_topic(topic)),
        (f"group {group} with {topic}", probes.on_group(group, topic)),
        (f"transaction {producer} with {group} and {topic}", probes.on_transaction(producer, group, topic)),
        ("cluster", probes.on_cluster()),
    ):
        for api, version, fields in requests:
            yield f"{subject}: {api} {version}", sorted(set(decisions(caller.call(api, 0, version, **fields))))
    topics = caller.call("Metadata", Topics=None, IncludeTopicAuthorizedOperations=True)["Topics"]
    yield "topics", {it["Name"]: it["TopicAuthorizedOperations"] for it in topics if it["Name"] in acls.NAMES}
    yield "groups", sorted(it["GroupId"] for it in caller.call("ListGroups")["Groups"])
    refused = errors(caller.call("DeleteTopics", Topics=[{"Name": DELETED}], TimeoutMs=60_000))
    yield "deletion", sorted(refused)
    if not refused:
        create_topic(admin, DELETED)


def try_set(admin: Caller, callers: list[Caller], random: Random) -> Entries:
    creations = [acls.acl(random) for _ in range(random.choice([4, 15, 40, 80]))]
    yield "created", [result["ErrorCode"] for result in admin.call("CreateAcls", Creations=creations)["Results"]]
    settle(admin, f"created-{random.random()}")
    yield "listed", listed(admin, acls.EVERYTHING)
    for caller in callers:
        yield from ((f"{caller.label}: {title}", value) for title, value in probe(admin, caller, random))
    filters = [acls.acl_filter(random) for _ in range(6)]
    yield "filtered", [listed(admin, wanted) for wanted in filters]
    for title, chosen in (("deleted", filters[:3]), ("left", [acls.EVERYTHING])):
        results = admin.call("DeleteAcls", Filters=chosen)["FilterResults"]
        yield title, [sorted(str(acl | {"ErrorMessage": ""}) for acl in it["MatchingAcls"]) for it in results]


def compare(expected: dict[str, object], actual: dict[str, object]) -> bool:
    differing = [title for title in expected | actual if expected.get(title) != actual.get(title)]
    for title in differing:
        print(f"DIFFERENT {title}: Kafka {expected.get(title)}, Busbar {actual.get(title)}")
    denials = sum("ErrorCode=" in str(value) for value in expected.values())
    print(f"{len(expected)} responses compared, {denials} of them denials; {len(differing)} differ")
    return not differing


def main() -> int:
    parser = argparse.ArgumentParser(prog="authorizer", description=__doc__)
    parser.add_argument("side", choices=SIDES)
    parser.add_argument("default", choices=("deny", "allow"), help="what holds for a resource without ACLs")
    parser.add_argument("busbar", type=Path)
    parser.add_argument("transcript", type=Path)
    parser.add_argument("--expected", type=Path)
    arguments = parser.parse_args()
    arguments.transcript.unlink(missing_ok=True)
    log = arguments.transcript.with_suffix(".broker.log")
    log.write_text("")
    transcript: dict[str, object] = {}
    with broker(arguments.side, arguments.busbar, arguments.default == "allow", log) as port:
        admin = Caller(port, "admin")
        prepare(admin)
        callers = [Caller(port, "shop"), Caller(port, "shop", "127.0.0.2"), Caller(port, "namesake")]
        for seed in range(SETS):
            entries = try_set(admin, callers, Random(f"{arguments.default} {seed}"))
            transcript |= {f"set {seed}: {title}": value for title, value in entries}
    arguments.transcript.write_text(json.dumps(transcript, indent=1))
    return 0 if not arguments.expected or compare(json.loads(arguments.expected.read_text()), transcript) else 1


sys.exit(main())
