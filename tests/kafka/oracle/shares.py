"""Scenarios with share groups. The newest versions can renew a lease."""

from oracle import batches
from oracle.clients import GROUP_RESOURCE
from oracle.codec import Message
from oracle.groups import Group
from oracle.session import Session, Topic, errors
from processes import eventually

ACCEPT, RELEASE, REJECT, RENEW = 1, 2, 3, 4
MEMBER = "AAAAAAAAAAAAAAAAAAAAMQ"


def joined(s: Session, topic: Topic) -> Group:
    """A group that starts at the first record, and whose member has been assigned the topic."""
    group = Group(s, "share")
    resource: Message = {"ResourceType": GROUP_RESOURCE, "ResourceName": group.id}
    configs = [{"Name": "share.auto.offset.reset", "Value": "earliest"}]
    s.step("start", "IncrementalAlterConfigs", Resources=[resource | {"Configs": configs}])
    eventually("it applies", lambda: "earliest" in str(s.call("DescribeConfigs", topic.leader, Resources=[resource])))
    request: Message = {"GroupId": group.id, "MemberId": MEMBER, "SubscribedTopicNames": [topic.name]}

    def is_assigned() -> bool:
        response = s.call("ShareGroupHeartbeat", group.node, **request)
        request["MemberEpoch"] = response["MemberEpoch"]
        return bool(response["Assignment"] and response["Assignment"]["TopicPartitions"])

    eventually("the member has its partition", is_assigned)
    return group


def share_sessions(s: Session) -> None:
    topic = s.create_topic("sessions")
    for _ in range(2):
        data = [{"Name": topic.name, "TopicId": topic.id, "PartitionData": [{"Records": batches.batch()}]}]
        s.call("Produce", topic.leader, Acks=-1, TimeoutMs=60_000, TopicData=data)
    group = joined(s, topic)

    def step(title: str, api: str, epoch: int, *acknowledged: tuple[int, int, list[int]], **more: object) -> None:
        names = ("FirstOffset", "LastOffset", "AcknowledgeTypes")
        partitions = [{"AcknowledgementBatches": [dict(zip(names, each, strict=True)) for each in acknowledged]}]
        request: Message = {"GroupId": group.id, "MemberId": MEMBER, "ShareSessionEpoch": epoch}
        request |= {"Topics": [{"TopicId": topic.id, "Partitions": partitions}]}
        if api == "ShareFetch":
            request |= {"MaxWaitMs": 20_000, "MinBytes": 1, "MaxRecords": 100, "BatchSize": 100}
        response = s.call(api, topic.leader, None, **request | more)
        parts = [part for each in response["Responses"] for part in each["Partitions"]]
        codes = errors(response) | {part.get("AcknowledgeErrorCode", 0) for part in parts} - {0}
        ranges = [each for part in parts for each in part.get("AcquiredRecords", [])]
        counts = [(at, it["DeliveryCount"]) for it in ranges for at in range(it["FirstOffset"], it["LastOffset"] + 1)]
        s.record(f"{api} {title}", {"Errors": list(codes), "Acquired": counts})

    step("without a session", "ShareFetch", 1)
    step("opening", "ShareAcknowledge", 0)
    step("opening with acknowledgements", "ShareFetch", 0, (0, 0, [ACCEPT]))
    step("opening", "ShareFetch", 0)
    step("future epoch", "ShareFetch", 5)
    step("descending", "ShareAcknowledge", 1, (1, 0, [ACCEPT]))
    step("unknown type", "ShareAcknowledge", 2, (0, 0, [9]))
    step("renewal without its flag", "ShareAcknowledge", 3, (0, 0, [RENEW]))
    step("renewal", "ShareAcknowledge", 4, (0, 0, [RENEW]), IsRenewAck=True)
    step("release", "ShareFetch", 5, (0, 0, [RELEASE]))
    step("reject", "ShareAcknowledge", 6, (1, 1, [REJECT]))
    step("done before", "ShareAcknowledge", 7, (1, 1, [ACCEPT]))
    step("closing", "ShareAcknowledge", -1, (0, 0, [ACCEPT]))
    step("closed", "ShareAcknowledge", 8)

    wanted: Message = {"Topics": [{"TopicId": topic.id, "Partitions": [{}]}], "MaxRecords": 1, "BatchSize": 1}
    moved = s.call("ShareFetch", s.other_than(topic.leader), None, GroupId=group.id, MemberId=MEMBER, **wanted)
    leaders = [part["CurrentLeader"]["LeaderId"] for each in moved["Responses"] for part in each["Partitions"]]
    leaders += [endpoint["NodeId"] for endpoint in moved["NodeEndpoints"]]
    s.record("ShareFetch at a follower", {"Errors": list(errors(moved)), "NamesLeader": leaders == [topic.leader] * 2})


def share_group_refusals(s: Session) -> None:
    topic = s.create_topic("refusals")
    group = joined(s, topic)

    def step(title: str, api: str, **fields: object) -> None:
        named = {} if fields.keys() & {"GroupIds", "Groups", "GroupsNames"} else {"GroupId": group.id}
        s.record(f"{api} {title}", {"Errors": list(errors(s.call(api, group.node, None, **named, **fields)))})

    step("without topics", "ShareGroupHeartbeat", MemberId="other")
    step("unknown member", "ShareGroupHeartbeat", MemberId="other", MemberEpoch=3)
    topics = [{"TopicName": topic.name, "Partitions": [{"StartOffset": 0}]}]
    for state in ("with a member", "empty"):
        step(state, "AlterShareGroupOffsets", Topics=topics)
        step(state, "DeleteShareGroupOffsets", Topics=[{"TopicName": topic.name}])
        step(state, "DescribeGroups", Groups=[group.id])
        step(state, "ConsumerGroupDescribe", GroupIds=[group.id])
        step(state, "OffsetCommit", Topics=[{"Name": topic.name, "Partitions": [{"CommittedOffset": 1}]}])
        consumer: Message = {"RebalanceTimeoutMs": 9000, "SubscribedTopicNames": [topic.name], "TopicPartitions": []}
        step(state, "ConsumerGroupHeartbeat", MemberId="other", **consumer)
        step(state, "DeleteGroups", GroupsNames=[group.id])
        if state != "empty":
            step("leave", "ShareGroupHeartbeat", MemberId=MEMBER, MemberEpoch=-1)
    step("deleted", "ShareGroupDescribe", GroupIds=[group.id])


SCENARIOS = [share_sessions, share_group_refusals]
