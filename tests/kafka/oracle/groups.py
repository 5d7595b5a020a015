"""Scenarios with consumer groups and their offsets."""

import uuid

from oracle.codec import Message
from oracle.records import filled
from oracle.session import Session, Topic
from processes import eventually

MEMBER_ID_REQUIRED = 79


class Group:
    """A group's name and coordinator, and the requests that all kinds of groups share."""

    def __init__(self, s: Session, stem: str) -> None:
        self.session = s
        self.id = s.name(stem)
        self.node = s.coordinator(self.id)

    def step(self, title: str, api: str, **fields: object) -> Message:
        return self.session.step(title, api, self.node, None, GroupId=self.id, **fields)

    def commit(self, title: str, topic: str, partition: Message, member: str = "", generation: int = -1) -> None:
        topics = [{"Name": topic, "Partitions": [{"PartitionIndex": 0, "CommittedMetadata": "", **partition}]}]
        self.step(title, "OffsetCommit", MemberId=member, GenerationIdOrMemberEpoch=generation, Topics=topics)

    def fetch_offsets(self, title: str, topic: str | None) -> None:
        topics = [{"Name": topic, "PartitionIndexes": [0]}] if topic else None
        self.step(title, "OffsetFetch", Topics=topics, Groups=[{"GroupId": self.id, "Topics": topics}])

    def delete_offset(self, title: str, topic: str) -> None:
        self.step(title, "OffsetDelete", Topics=[{"Name": topic, "Partitions": [{"PartitionIndex": 0}]}])

    def describe(self, title: str) -> None:
        self.session.step(title, "DescribeGroups", self.node, Groups=[self.id])
        listed = self.session.call("ListGroups", self.node)["Groups"]
        self.session.record(f"ListGroups {title}", {"Groups": [each for each in listed if each["GroupId"] == self.id]})

    def delete(self, title: str) -> None:
        self.session.step(title, "DeleteGroups", self.node, GroupsNames=[self.id])

    def join(self, title: str, member: str = "", **changes: object) -> Message:
        request: Message = {"SessionTimeoutMs": 120_000, "RebalanceTimeoutMs": 60_000, "ProtocolType": "oracle"}
        request |= {"MemberId": member, "Protocols": [{"Name": "first", "Metadata": b"wish"}], **changes}
        response = self.step(title, "JoinGroup", **request)
        if response.get("ErrorCode") == MEMBER_ID_REQUIRED:
            return self.step(f"{title}, with an id", "JoinGroup", **request | {"MemberId": response["MemberId"]})
        return response

    def sync(self, title: str, member: str, generation: int, **changes: object) -> None:
        request: Message = {"MemberId": member, "GenerationId": generation, "ProtocolType": "oracle"}
        request |= {"ProtocolName": "first", "Assignments": [{"MemberId": member, "Assignment": b"share"}], **changes}
        self.step(title, "SyncGroup", **request)


def committed_offsets(s: Session) -> None:
    topic, group = filled(s), Group(s, "free text, é/")
    s.step("group", "FindCoordinator", Key=group.id, CoordinatorKeys=[group.id])
    group.fetch_offsets("missing group", topic.name)
    group.describe("missing group")
    group.delete("missing group")
    group.delete_offset("missing group", topic.name)
    group.commit("missing group, as a member", topic.name, {}, "stranger", 1)
    commits: dict[str, Message] = {
        "with metadata": {"CommittedOffset": 5, "CommittedMetadata": "note", "CommittedLeaderEpoch": 0},
        "backwards": {"CommittedOffset": 2, "CommittedMetadata": None},
        "beyond the end": {"CommittedOffset": 1000},
        "metadata too long": {"CommittedOffset": 3, "CommittedMetadata": "x" * 5000},
        "missing partition": {"PartitionIndex": 9},
    }
    for title, partition in commits.items():
        group.commit(title, topic.name, partition)
        group.fetch_offsets(f"after {title}", topic.name)
    group.commit("missing topic", s.name("missing"), {})
    group.fetch_offsets("missing topic", s.name("missing"))
    if s.newest:
        group.fetch_offsets("all topics", None)
    group.describe("only offsets")
    coordinator, group.node = group.node, s.other_than(group.node)
    group.commit("to another node", topic.name, {})
    group.fetch_offsets("from another node", topic.name)
    group.node = coordinator
    group.delete_offset("missing topic", s.name("missing"))
    group.delete("only offsets")
    group.fetch_offsets("deleted group", topic.name)
    group.commit("again", topic.name, {"CommittedOffset": 1})
    group.delete_offset("existing", topic.name)
    group.fetch_offsets("deleted offset", topic.name)


def classic_group(s: Session) -> None:
    topic, group = s.create_topic("topic"), Group(s, "classic")
    group.join("session too short", SessionTimeoutMs=10)
    group.join("no protocols", Protocols=[])
    group.step("missing group", "Heartbeat", MemberId="stranger", GenerationId=1)
    joined = group.join("first")
    member, generation = joined["MemberId"], joined["GenerationId"]
    group.describe("before sync")
    group.commit("before sync", topic.name, {}, member, generation)
    group.sync("wrong generation", member, generation + 1)
    group.sync("unknown member", "stranger", generation)
    group.sync("leader", member, generation)
    group.sync("again", member, generation, Assignments=[])
    group.describe("stable")
    callers = {"member": (member, generation), "wrong generation": (member, 9), "unknown member": ("stranger", 1)}
    for title, (caller, claimed) in callers.items():
        group.step(title, "Heartbeat", MemberId=caller, GenerationId=claimed)
        group.commit(title, topic.name, {}, caller, claimed)
    group.commit("without a member", topic.name, {})
    group.join("unknown member", "stranger")
    group.join("other protocol type", ProtocolType="other")
    group.join("no common protocol", Protocols=[{"Name": "second", "Metadata": b""}])
    group.delete("with a member")
    group.delete_offset("with a member", topic.name)
    group.sync("next generation", member, group.join("again", member)["GenerationId"])
    for title, leaver in {"unknown member": "stranger", "member": member}.items():
        group.step(title, "LeaveGroup", MemberId=leaver, Members=[{"MemberId": leaver}])
    group.describe("empty")
    group.delete("empty")
    if s.newest:
        _static_member(Group(s, "static"))


def _static_member(group: Group) -> None:
    first = group.join("static", GroupInstanceId="one")
    member, generation = first["MemberId"], first["GenerationId"]
    group.sync("static", member, generation, GroupInstanceId="one")
    second = group.join("static, restarted", GroupInstanceId="one")
    group.sync("static, restarted", second["MemberId"], second["GenerationId"], GroupInstanceId="one", Assignments=[])
    group.step("static, replaced", "Heartbeat", MemberId=member, GenerationId=generation, GroupInstanceId="one")
    group.step("by instance id", "LeaveGroup", Members=[{"GroupInstanceId": "one"}, {"GroupInstanceId": "two"}])


def consumer_group(s: Session) -> None:
    topic, group, member = s.create_topic("topic", partitions=2), Group(s, "consumer"), str(uuid.uuid4())
    join: Message = {"MemberId": member, "RebalanceTimeoutMs": 60_000, "TopicPartitions": []}
    join |= {"SubscribedTopicNames": [topic.name]}

    def heartbeat(title: str, request: Message) -> None:
        group.step(title, "ConsumerGroupHeartbeat", **request)

    s.step("missing group", "ConsumerGroupDescribe", group.node, GroupIds=[group.id])
    heartbeat("missing group", {"MemberId": member, "MemberEpoch": 1})
    heartbeat("no subscription", join | {"SubscribedTopicNames": None})
    heartbeat("unknown assignor", join | {"ServerAssignor": "nonesuch"})
    if s.newest:
        heartbeat("invalid regex", join | {"SubscribedTopicRegex": "("})
    epoch = _join_and_take_all(group, topic, join)
    heartbeat("steady", {"MemberId": member, "MemberEpoch": epoch})
    heartbeat("unknown member", {"MemberId": "stranger", "MemberEpoch": epoch})
    s.step("stable", "ConsumerGroupDescribe", group.node, GroupIds=[group.id])
    group.describe("stable")
    if s.newest:
        group.commit("member", topic.name, {}, member, epoch)
        group.commit("future epoch", topic.name, {}, member, epoch + 1)
        group.commit("unknown member", topic.name, {}, "stranger", epoch)
    group.commit("without a member", topic.name, {})
    group.delete_offset("subscribed", topic.name)
    group.delete("with a member")
    heartbeat("future epoch", {"MemberId": member, "MemberEpoch": epoch + 5})
    heartbeat("leave", {"MemberId": member, "MemberEpoch": -1})
    group.describe("empty")


def _join_and_take_all(group: Group, topic: Topic, join: Message) -> int:
    """Returns the member's epoch. How many heartbeats bring the assignment is up to the broker."""
    request = join

    def has_all() -> bool:
        nonlocal request
        response = group.session.call("ConsumerGroupHeartbeat", group.node, GroupId=group.id, **request)
        if response["ErrorCode"]:
            raise RuntimeError(f"a heartbeat failed: {response}")
        owned = (response["Assignment"] or {}).get("TopicPartitions")
        confirmed = request.get("TopicPartitions") or []
        request = {"MemberId": join["MemberId"], "MemberEpoch": response["MemberEpoch"], "TopicPartitions": owned}
        return [(each["TopicId"], sorted(each["Partitions"])) for each in confirmed] == [(topic.id, [0, 1])]

    eventually("the member has all partitions", has_all)
    return int(request["MemberEpoch"])


SCENARIOS = [committed_offsets, classic_group, consumer_group]
