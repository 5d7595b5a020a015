"""A request of each API that needs a right. None changes what a later one is allowed."""

from collections.abc import Iterator

from authorizer.acls import EVERYTHING, NAMES
from oracle.codec import Message

# The API, its version, and the fields.
Probe = tuple[str, int, Message]
# The one group with a member.
ACTIVE_GROUP = "a-active"
TOPIC_CONFIG, BROKER_CONFIG, GROUP_CONFIG = 2, 4, 32


def on_topic(name: str) -> Iterator[Probe]:
    def topics(**partition: int) -> Message:
        return {"Topics": [{"Name": name, "Partitions": [partition]}]}

    yield "Metadata", 12, {"Topics": [{"Name": name}], "IncludeTopicAuthorizedOperations": True}
    yield "DescribeTopicPartitions", 0, {"Topics": [{"Name": name}], "Cursor": None}
    yield "Fetch", 12, {"Topics": [{"Topic": name, "Partitions": [{}]}]}
    yield "Produce", 12, {"Acks": 1, "TopicData": [{"Name": name, "PartitionData": [{"Records": b""}]}]}
    yield "ListOffsets", 7, {"ReplicaId": -1} | topics(Timestamp=-1)
    yield "OffsetForLeaderEpoch", 4, {"Topics": [{"Topic": name, "Partitions": [{}]}]}
    yield "DeleteRecords", 2, topics(Offset=0)
    dry_run = {"validateOnly": True, "timeoutMs": 60_000}
    yield (
        "CreateTopics",
        7,
        {"Topics": [{"Name": f"{name}-new", "NumPartitions": 1, "ReplicationFactor": 1}], **dry_run},
    )
    yield "CreateTopics", 6, {"Topics": [{"Name": name, "NumPartitions": 0, "ReplicationFactor": 1}], **dry_run}
    grown = {"Name": name, "Count": 2, "Assignments": None}
    yield "CreatePartitions", 3, {"Topics": [grown], "ValidateOnly": True, "TimeoutMs": 60_000}
    yield "DeleteTopics", 5, {"TopicNames": [f"{name}-missing"], "TimeoutMs": 60_000}
    yield from _on_configs(TOPIC_CONFIG, name)


def on_group(name: str, topic: str) -> Iterator[Probe]:
    member: Message = {"GroupId": name, "MemberId": "unknown"}
    yield "FindCoordinator", 4, {"CoordinatorKeys": [name]}
    yield "DescribeGroups", 5, {"Groups": [name], "IncludeAuthorizedOperations": True}
    yield "ConsumerGroupDescribe", 1, {"GroupIds": [ACTIVE_GROUP], "IncludeAuthorizedOperations": True}
    yield "JoinGroup", 9, member | {"SessionTimeoutMs": 1, "ProtocolType": "p", "Protocols": [{"Name": "p"}]}
    yield "SyncGroup", 4, member
    yield "Heartbeat", 4, member
    yield "LeaveGroup", 2, member
    yield "ConsumerGroupHeartbeat", 1, member | {"MemberEpoch": 5, "SubscribedTopicNames": [topic]}
    yield "OffsetCommit", 8, commit(name, topic)
    yield "OffsetFetch", 7, {"GroupId": name, "Topics": [{"Name": topic, "PartitionIndexes": [0]}]}
    missing = {"Name": topic, "Partitions": [{"PartitionIndex": 9}]}
    yield "OffsetDelete", 0, {"GroupId": name, "Topics": [missing]}
    yield "DeleteGroups", 2, {"GroupsNames": [f"{name}-missing"]}
    yield from _on_configs(GROUP_CONFIG, name)


def on_transaction(name: str, group: str, topic: str) -> Iterator[Probe]:
    producer: Message = {"TransactionalId": name, "ProducerId": 1 << 40}
    added = producer | {"Topics": [{"Name": topic, "Partitions": [0]}]}
    yield "FindCoordinator", 4, {"KeyType": 1, "CoordinatorKeys": [name]}
    yield "InitProducerId", 4, {"TransactionalId": name, "TransactionTimeoutMs": 0}
    yield "AddPartitionsToTxn", 3, {f"V3AndBelow{field}": value for field, value in added.items()}
    yield "AddOffsetsToTxn", 3, producer | {"GroupId": group}
    yield "TxnOffsetCommit", 3, producer | commit(group, topic)
    yield "EndTxn", 3, producer
    yield "DescribeTransactions", 0, {"TransactionalIds": [name]}


def on_cluster() -> Iterator[Probe]:
    yield "DescribeCluster", 1, {"IncludeClusterAuthorizedOperations": True}
    yield "Metadata", 10, {"Topics": [], "IncludeClusterAuthorizedOperations": True}
    yield "InitProducerId", 4, {"TransactionalId": None}
    yield "DescribeAcls", 3, EVERYTHING | {"PrincipalFilter": "User:nobody"}
    yield "DeleteAcls", 3, {"Filters": [EVERYTHING | {"PrincipalFilter": "User:nobody"}]}
    nameless = {"ResourceType": 2, "ResourcePatternType": 3, "Operation": 3, "PermissionType": 3}
    yield "CreateAcls", 3, {"Creations": [nameless]}
    yield "DescribeLogDirs", 4, {"Topics": []}
    yield "AlterReplicaLogDirs", 2, {"Dirs": [{"Path": "none", "Topics": [{"Name": NAMES[0], "Partitions": [0]}]}]}
    yield "DescribeQuorum", 1, {"Topics": [{"TopicName": "__cluster_metadata", "Partitions": [{}]}]}
    yield "ElectLeaders", 2, {"TopicPartitions": [{"Topic": NAMES[0], "Partitions": [0]}]}
    yield "AlterPartitionReassignments", 0, {"Topics": []}
    yield "ListPartitionReassignments", 0, {"Topics": None}
    yield "ListConfigResources", 1, {"ResourceTypes": [BROKER_CONFIG]}
    yield "DescribeClientQuotas", 1, {"Components": []}
    quota = {"Entity": [{"EntityType": "user", "EntityName": "nobody"}], "Ops": []}
    yield "AlterClientQuotas", 1, {"Entries": [quota], "ValidateOnly": True}
    yield "DescribeUserScramCredentials", 0, {"Users": [{"Name": "nobody"}]}
    yield "AlterUserScramCredentials", 0, {"Deletions": [{"Name": "nobody", "Mechanism": 1}]}
    yield from _on_configs(BROKER_CONFIG, "")


def commit(group: str, topic: str) -> Message:
    return {"GroupId": group, "Topics": [{"Name": topic, "Partitions": [{"CommittedOffset": 0}]}]}


def _on_configs(kind: int, name: str) -> Iterator[Probe]:
    resource: Message = {"ResourceType": kind, "ResourceName": name}
    yield "DescribeConfigs", 4, {"Resources": [resource | {"ConfigurationKeys": ["retention.ms"]}]}
    yield "AlterConfigs", 2, {"Resources": [resource], "ValidateOnly": True}
    yield "IncrementalAlterConfigs", 1, {"Resources": [resource], "ValidateOnly": True}
