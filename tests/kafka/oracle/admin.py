"""Scenarios that describe the cluster and administer topics and ACLs."""

from oracle.codec import Message
from oracle.records import UNKNOWN_ID
from oracle.session import Session
from processes import eventually

TOPIC_RESOURCE = 2
SET, DELETE, APPEND = 0, 1, 2
LITERAL, PREFIXED, ANY = 3, 4, 1
READ, WRITE, ALLOW, DENY = 3, 4, 3, 2


def cluster(s: Session) -> None:
    for title, name in {"valid": "oracle", "invalid software name": "no spaces"}.items():
        response = s.call("ApiVersions", ClientSoftwareName=name, ClientSoftwareVersion="1")
        s.record(f"ApiVersions {title}", {"ErrorCode": response["ErrorCode"]})
    future = s.exchange("ApiVersions", 0, 4, 99, {"ClientSoftwareName": "oracle", "ClientSoftwareVersion": "1"})
    own_entry = [entry for entry in future["ApiKeys"] if entry["ApiKey"] == 18]
    s.record("ApiVersions version 99", {"ErrorCode": future["ErrorCode"], "ApiKeys": own_entry})
    s.record("Metadata version 99", s.exchange("Metadata", 0, 12, 99, {}))
    s.step("brokers", "DescribeCluster")
    s.step("with operations", "DescribeCluster", IncludeClusterAuthorizedOperations=True)
    s.step("controllers", "DescribeCluster", EndpointType=2)
    topic = s.create_topic("described", partitions=2)
    s.step("one topic", "Metadata", Topics=[{"Name": topic.name}])
    s.step("invalid name", "Metadata", Topics=[{"Name": "no spaces"}])
    s.step("one partition", "DescribeLogDirs", topic.leader, Topics=[{"Topic": topic.name, "Partitions": [0]}])
    own = s.call("DescribeLogDirs", topic.leader, Topics=[])["Results"][0]["LogDir"]
    for title, path in {"same directory": own, "missing directory": "/missing"}.items():
        moved = [{"Path": path, "Topics": [{"Name": topic.name, "Partitions": [0]}]}]
        s.step(title, "AlterReplicaLogDirs", topic.leader, Dirs=moved)
    if s.newest:
        s.step("no topics", "Metadata", Topics=[])
        s.step("missing topic", "Metadata", Topics=[{"Name": s.name("missing")}], AllowAutoTopicCreation=False)
        s.step("by id", "Metadata", Topics=[{"Name": None, "TopicId": topic.id}])
        s.step("missing id", "Metadata", Topics=[{"Name": None, "TopicId": UNKNOWN_ID}])
        s.step("with operations", "Metadata", Topics=[{"Name": topic.name}], IncludeTopicAuthorizedOperations=True)


def topics(s: Session) -> None:
    def create(title: str, name: str, copies: int = 1, validate: bool = False, **topic: object) -> None:
        wanted = [{"Name": name, "NumPartitions": 1, "ReplicationFactor": 3, **topic}] * copies
        response = s.call("CreateTopics", Topics=wanted, timeoutMs=60_000, validateOnly=validate)
        # The scenario `configs` compares these.
        s.record(f"CreateTopics {title}", {"Topics": [result | {"Configs": None} for result in response["Topics"]]})

    def grow(title: str, name: str, count: int, validate: bool = False) -> None:
        wanted = [{"Name": name, "Count": count, "Assignments": None}]
        s.step(title, "CreatePartitions", Topics=wanted, TimeoutMs=60_000, ValidateOnly=validate)

    def delete(title: str, name: str) -> None:
        s.step(title, "DeleteTopics", TopicNames=[name], Topics=[{"Name": name}], TimeoutMs=60_000)

    name, other = s.name("topic"), s.name("other")
    create("validate only", name, validate=True)
    create("new", name)
    s.wait_for_topic(name, 1)
    create("existing", name)
    create("defaults", s.name("defaults"), NumPartitions=-1, ReplicationFactor=-1)
    create("twice in a request", other, copies=2)
    for title, invalid in {"empty name": "", "name with a space": "a b", "dots": "..", "long name": "a" * 250}.items():
        create(title, invalid)
    create("no partitions", other, NumPartitions=0)
    create("no replicas", other, ReplicationFactor=0)
    create("more replicas than nodes", other, ReplicationFactor=4)
    create("unknown config", other, Configs=[{"Name": "no.such.config", "Value": "1"}])
    create("invalid config", other, Configs=[{"Name": "retention.ms", "Value": "soon"}])
    assigned = [{"PartitionIndex": 0, "BrokerIds": [1, 2]}]
    create("assignments and counts", other, Assignments=assigned)
    create("assignments", s.name("assigned"), NumPartitions=-1, ReplicationFactor=-1, Assignments=assigned)
    grow("validate only", name, 5, validate=True)
    grow("more", name, 3)
    s.wait_for_topic(name, 3)
    grow("as many", name, 3)
    grow("fewer", name, 2)
    grow("missing topic", s.name("missing"), 2)
    delete("existing", name)
    s.wait_until_deleted(name)
    delete("missing topic", name)
    if s.newest:
        s.step("by id", "DeleteTopics", Topics=[{"TopicId": s.create_topic("by-id").id}], TimeoutMs=60_000)
        s.step("missing id", "DeleteTopics", Topics=[{"TopicId": UNKNOWN_ID}], TimeoutMs=60_000)


def configs(s: Session) -> None:
    topic = s.create_topic("configured", configs={"retention.ms": "86400000", "segment.ms": "600000"})
    resource = {"ResourceType": TOPIC_RESOURCE, "ResourceName": topic.name}
    absent = resource | {"ResourceName": s.name("missing")}

    def describe(*keys: str) -> Message:
        return s.call("DescribeConfigs", Resources=[resource | {"ConfigurationKeys": keys}])

    def alter(title: str, key: str, operation: int, value: str | None, target: Message = resource) -> None:
        change = {"Name": key, "ConfigOperation": operation, "Value": value}
        s.step(title, "IncrementalAlterConfigs", Resources=[target | {"Configs": [change]}])

    def record_when(title: str, key: str, value: str) -> None:
        eventually(f"{key} is {value}", lambda: describe(key)["Results"][0]["Configs"][0]["Value"] == value)
        s.record(f"DescribeConfigs {title}", describe(key))

    keys = ("cleanup.policy", "retention.ms", "retention.bytes", "segment.ms", "message.timestamp.type")
    s.record("DescribeConfigs some", describe(*keys, "no.such.config"))
    everything = s.call("DescribeConfigs", Resources=[resource | {"ConfigurationKeys": None}])
    s.record("DescribeConfigs all", {config["Name"]: "listed" for config in everything["Results"][0]["Configs"]})
    s.step("missing topic", "DescribeConfigs", Resources=[absent | {"ConfigurationKeys": None}])
    alter("set", "retention.bytes", SET, "1000000000")
    record_when("after set", "retention.bytes", "1000000000")
    alter("delete", "retention.bytes", DELETE, None)
    record_when("after delete", "retention.bytes", "-1")
    alter("invalid value", "retention.ms", SET, "soon")
    alter("unknown config", "no.such.config", SET, "1")
    alter("append to a number", "retention.ms", APPEND, "1")
    alter("missing topic", "retention.ms", SET, "1", absent)
    s.step(
        "replace", "AlterConfigs", Resources=[resource | {"Configs": [{"Name": "retention.ms", "Value": "7200000"}]}]
    )
    record_when("after replace", "retention.ms", "7200000")
    s.record("DescribeConfigs left out by replace", describe("segment.ms"))
    alter("cleanup policy", "cleanup.policy", SET, "compact")


def acls(s: Session) -> None:
    name, principal = s.name("guarded"), f"User:{s.name('alice')}"
    rule = {"ResourceType": TOPIC_RESOURCE, "ResourceName": name, "ResourcePatternType": LITERAL}
    rule |= {"Principal": principal, "Host": "*", "Operation": READ, "PermissionType": ALLOW}
    anything = {"ResourceTypeFilter": ANY, "ResourceNameFilter": None, "PatternTypeFilter": ANY, "HostFilter": None}
    of_alice: Message = anything | {"PrincipalFilter": principal, "Operation": ANY, "PermissionType": ANY}

    def round_trip(title: str, created: Message) -> None:
        if s.step(title, "CreateAcls", Creations=[created])["Results"][0]["ErrorCode"] == 0:
            eventually("the ACL is listed", lambda: s.call("DescribeAcls", **of_alice)["Resources"])
            s.step(title, "DescribeAcls", **of_alice)
            s.step(title, "DeleteAcls", Filters=[of_alice])
            eventually("the ACL is gone", lambda: not s.call("DescribeAcls", **of_alice)["Resources"])

    s.step("none", "DescribeAcls", **of_alice)
    s.step("none", "DeleteAcls", Filters=[of_alice])
    round_trip("allow read", rule)
    round_trip(
        "deny write by prefix", rule | {"ResourcePatternType": PREFIXED, "Operation": WRITE, "PermissionType": DENY}
    )
    round_trip("one host", rule | {"Host": "127.0.0.1"})
    round_trip("any operation", rule | {"Operation": ANY})
    round_trip("principal without a type", rule | {"Principal": "alice"})


SCENARIOS = [cluster, topics, configs, acls]
