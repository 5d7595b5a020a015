"""Sends requests to a cluster, and keeps a transcript of the responses without what must differ between clusters."""

import io
import os
import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from oracle import batches
from oracle.codec import NO_UUID, Codec, Message, read_unsigned_varint, schema
from processes import eventually

# The oldest and the newest version of each API that both brokers serve.
VERSIONS = {
    "AddOffsetsToTxn": (0, 4),
    "AddPartitionsToTxn": (0, 3),
    "AlterClientQuotas": (0, 1),
    "AlterConfigs": (0, 2),
    "AlterReplicaLogDirs": (1, 2),
    "AlterShareGroupOffsets": (0, 0),
    "AlterUserScramCredentials": (0, 0),
    "ApiVersions": (0, 4),
    "ConsumerGroupDescribe": (0, 1),
    "ConsumerGroupHeartbeat": (0, 1),
    "CreateAcls": (1, 3),
    "CreatePartitions": (0, 3),
    "CreateTopics": (2, 7),
    "DeleteAcls": (1, 3),
    "DeleteGroups": (0, 2),
    "DeleteRecords": (0, 2),
    "DeleteShareGroupOffsets": (0, 0),
    "DeleteTopics": (1, 6),
    "DescribeAcls": (1, 3),
    "DescribeClientQuotas": (0, 1),
    "DescribeCluster": (0, 2),
    "DescribeConfigs": (1, 4),
    "DescribeGroups": (0, 6),
    "DescribeLogDirs": (1, 5),
    "DescribeTransactions": (0, 0),
    "DescribeUserScramCredentials": (0, 0),
    "EndTxn": (0, 5),
    "Fetch": (4, 18),
    "FindCoordinator": (0, 5),
    "Heartbeat": (0, 4),
    "IncrementalAlterConfigs": (0, 1),
    "InitProducerId": (0, 5),
    "JoinGroup": (0, 9),
    "LeaveGroup": (0, 5),
    "ListGroups": (0, 5),
    "ListOffsets": (1, 11),
    "ListTransactions": (0, 2),
    "Metadata": (0, 13),
    "OffsetCommit": (2, 9),
    "OffsetDelete": (0, 0),
    "OffsetFetch": (1, 9),
    "OffsetForLeaderEpoch": (2, 4),
    "Produce": (3, 13),
    "ShareAcknowledge": (1, 2),
    "ShareFetch": (1, 2),
    "ShareGroupDescribe": (1, 1),
    "ShareGroupHeartbeat": (1, 1),
    "SyncGroup": (0, 5),
    "TxnOffsetCommit": (0, 5),
}
# Of these numbers, only whether they are set is compared.
NUMBERS_THAT_VARY = {
    *("NodeId", "BrokerId", "LeaderId", "ControllerId", "Port", "LeaderEpoch", "ProducerId"),
    *("TotalBytes", "UsableBytes", "PartitionSize", "MemberEpoch", "GroupEpoch", "AssignmentEpoch"),
}
# Of these, only whether they are empty.
TEXTS_THAT_VARY = {"ClusterId", "LogDir", "MemberId", "Leader", "SessionId"}
NODE_LISTS = {"ReplicaNodes", "IsrNodes"}
# Each broker words its own messages.
IGNORED = {"ErrorMessage", "BatchIndexErrorMessage", "Documentation"}
# The first of these that an array's element has identifies it, because the order of elements is free.
KEYS = ("Name", "Topic", "TopicName", "ResourceName", "GroupId", "Key", "PartitionIndex", "Index", "Partition")


@dataclass(frozen=True)
class Topic:
    """A topic, and the leader of its partition 0."""

    name: str
    id: bytes = NO_UUID
    leader: int = 0


class Session:
    """Uses the oldest or the newest version of every API. Node 0 is the first bootstrap address."""

    def __init__(self, bootstrap: str, newest: bool) -> None:
        self.newest = newest
        self.transcript: dict[str, object] = {}
        self._suffix = "-" + os.urandom(6).hex()
        host, port = bootstrap.split(",")[0].split(":")
        self._addresses = {0: (host, int(port))}
        self._connections: dict[int, socket.socket] = {}
        for broker in self.call("Metadata", version=12, Topics=[])["Brokers"]:
            self._addresses[broker["NodeId"]] = (broker["Host"], broker["Port"])

    def name(self, stem: str) -> str:
        """A name that no earlier session has used. The transcript shows only the stem."""
        return stem + self._suffix

    def other_than(self, node: int) -> int:
        return next(other for other in self._addresses if other not in (0, node))

    def call(self, api: str, node: int = 0, version: int | None = None, **fields: object) -> Message:
        """Sends a request and returns the response, without recording it."""
        version = VERSIONS[api][self.newest] if version is None else version
        return self.exchange(api, node, version, version, fields)

    def exchange(self, api: str, node: int, version: int, version_in_header: int, fields: Message) -> Message:
        request, response = Codec(f"{api}Request", version), Codec(f"{api}Response", version)
        header = struct.pack(">hhih", schema(f"{api}Request")["apiKey"], version_in_header, 7, 6) + b"oracle"
        frame = header + (b"\0" if request.flexible else b"") + request.encode(fields)
        if node not in self._connections:
            self._connections[node] = self._connect(self._addresses[node])
        try:
            self._connections[node].sendall(struct.pack(">i", len(frame)) + frame)
            (size,) = struct.unpack(">i", self._receive(node, 4))
            body = io.BytesIO(self._receive(node, size))
        except ConnectionError:
            self._connections.pop(node).close()
            return {"ConnectionClosed": True}
        if body.read(4) != struct.pack(">i", 7):
            raise ValueError(f"the response to {api} has another correlation id")
        if response.flexible and api != "ApiVersions":
            read_unsigned_varint(body)
        return (response if version == version_in_header else Codec(f"{api}Response", 0)).decode(body)

    def _connect(self, address: tuple[str, int]) -> socket.socket:
        return socket.create_connection(address, timeout=90)

    def _receive(self, node: int, size: int) -> bytes:
        received = b""
        while len(received) < size:
            if not (chunk := self._connections[node].recv(size - len(received))):
                raise ConnectionResetError
            received += chunk
        return received

    def step(self, title: str, api: str, node: int = 0, version: int | None = None, **fields: object) -> Message:
        """Sends a request, and records and returns the response."""
        return self.record(f"{api} {title}", self.call(api, node, version, **fields))

    def record(self, title: str, response: Message) -> Message:
        self.transcript |= {f"{title}: {path[1:]}": value for path, value in self._flatten("", "", response)}
        return response

    def _flatten(self, path: str, name: str, value: Any) -> Iterator[tuple[str, object]]:  # noqa: ANN401
        if isinstance(value, dict):
            for field in sorted(value.keys() - IGNORED):
                yield from self._flatten(f"{path}.{field}", field, value[field])
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            yield f"{path}.length", len(value)
            for index, item in enumerate(value):
                key = next((item[key] for key in KEYS if key in item), index)
                label = str(key).replace(self._suffix, "")[:40]
                yield from self._flatten(f"{path}({label})", name, item)
        else:
            yield path, self._comparable(name, value)

    def _comparable(self, name: str, value: Any) -> object:  # noqa: ANN401
        if value is None:
            return None
        if name in NUMBERS_THAT_VARY:
            return "set" if value >= 0 else value
        if name in TEXTS_THAT_VARY:
            return "set" if value else value
        if name in NODE_LISTS:
            return f"{len(value)} nodes"
        if name == "TopicId":
            return "none" if value == NO_UUID else "set"
        if name == "Records":
            return batches.describe(value)
        if isinstance(value, list):
            return sorted(str(self._comparable(name, item)) for item in value)
        if isinstance(value, bytes):
            return repr(value)
        return value.replace(self._suffix, "") if isinstance(value, str) else value

    def create_topic(self, stem: str, partitions: int = 1, configs: dict[str, str] | None = None) -> Topic:
        """Creates a topic that keeps its records, and waits until it is ready."""
        settings = [{"Name": key, "Value": value} for key, value in {"retention.ms": "-1", **(configs or {})}.items()]
        topic = {"Name": self.name(stem), "NumPartitions": partitions, "ReplicationFactor": 3, "Configs": settings}
        (created,) = self.call("CreateTopics", version=7, Topics=[topic], timeoutMs=60_000)["Topics"]
        if created["ErrorCode"]:
            raise RuntimeError(f"can't create a topic: {created}")
        return self.wait_for_topic(self.name(stem), partitions)

    def wait_for_topic(self, name: str, partitions: int) -> Topic:
        """Waits until all nodes name the same leaders, and those serve their partitions."""

        def ready() -> Topic | None:
            views = [self.metadata(name, node) for node in self._addresses]
            leaders = [{each["PartitionIndex"]: each["LeaderId"] for each in view["Partitions"]} for view in views]
            if any(seen != leaders[0] for seen in leaders) or len(leaders[0]) != partitions:
                return None
            for index, leader in leaders[0].items():
                topics = [{"Name": name, "Partitions": [{"PartitionIndex": index, "Timestamp": -1}]}]
                if leader < 0 or errors(self.call("ListOffsets", leader, 1, ReplicaId=-1, Topics=topics)):
                    return None
            return Topic(name, views[0]["TopicId"], leaders[0][0])

        return eventually(f"topic {name} is ready", ready)

    def wait_until_deleted(self, name: str) -> None:
        eventually("the topic is gone", lambda: all(errors(self.metadata(name, node)) for node in self._addresses))

    def metadata(self, name: str, node: int) -> Message:
        topic: Message = self.call("Metadata", node, 12, Topics=[{"Name": name}], AllowAutoTopicCreation=False)
        return dict(topic["Topics"][0])

    def coordinator(self, group: str) -> int:
        """Waits until a node coordinates the group, and returns it."""

        def ready() -> int | None:
            found = self.call("FindCoordinator", version=0, Key=group)
            if errors(found) or errors(self.call("OffsetFetch", found["NodeId"], 2, GroupId=group, Topics=[])):
                return None
            return int(found["NodeId"])

        return eventually(f"group {group} has a coordinator", ready)


def errors(response: object) -> set[int]:
    """All error codes in a response, but 0."""
    if isinstance(response, list):
        return {code for item in response for code in errors(item)}
    if isinstance(response, dict):
        codes = {response.get("ErrorCode", 0), response.get("PartitionErrorCode", 0)}
        return (codes - {0}) | errors(list(response.values()))
    return set()
