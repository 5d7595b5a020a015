"""Scenarios with transactions. The oldest versions use version 1 of their protocol, and the newest version 2."""

from oracle import batches
from oracle.codec import Message
from oracle.groups import Group
from oracle.session import Session, Topic, errors
from processes import eventually

# A coordinator is loading, unavailable or another node, or is still ending the transaction before.
RETRIED = {14, 15, 16, 51}
TRANSACTIONAL = 0x10


class Producer:
    """An instance of a transactional producer."""

    def __init__(self, s: Session, title: str, timeout_ms: int = 600_000) -> None:
        self.session, self.name = s, s.name("producer")
        self.identity: Message = {"ProducerId": -1, "ProducerEpoch": -1}
        self.node = eventually(
            "the producer has a coordinator",
            lambda: max(0, s.call("FindCoordinator", version=1, Key=self.name, KeyType=1)["NodeId"]),
        )
        self.init(title, timeout_ms)

    def step(self, title: str, api: str, node: int, version: int | None = None, **fields: object) -> Message:
        """Records only the codes, because the brokers raise epochs by different steps."""
        fields = {"TransactionalId": self.name, **({} if api == "Produce" else self.identity), **fields}
        if api == "AddPartitionsToTxn":
            fields = {f"V3AndBelow{name}": value for name, value in fields.items()}

        def final() -> Message | None:
            response = self.session.call(api, node, version, **fields)
            return None if errors(response) & RETRIED else response

        response = eventually(f"{api} has a result", final)
        codes = {"Errors": list(errors(response)), "ConnectionClosed": "ConnectionClosed" in response}
        self.session.record(f"{api} {title}", codes)
        if "ProducerEpoch" in response and not errors(response):
            self.identity = {name: response[name] for name in self.identity}
        return response

    def init(self, title: str, timeout_ms: int = 600_000) -> None:
        self.step(title, "InitProducerId", self.node, 5 if self.session.newest else 3, TransactionTimeoutMs=timeout_ms)

    def add(self, title: str, topic: Topic, *partitions: int) -> None:
        if not self.session.newest:
            self.step(title, "AddPartitionsToTxn", self.node, Topics=[{"Name": topic.name, "Partitions": partitions}])

    def produce(self, title: str, topic: Topic) -> None:
        batch = batches.batch(producer=(self.identity["ProducerId"], self.identity["ProducerEpoch"], 0))
        partitions = [{"Records": batches.patched(batch, batches.ATTRIBUTES_AT, ">h", TRANSACTIONAL)}]
        data = [{"Name": topic.name, "TopicId": topic.id, "PartitionData": partitions}]
        self.step(title, "Produce", topic.leader, None, Acks=-1, TimeoutMs=60_000, TopicData=data)

    def begin(self, title: str, topic: Topic) -> None:
        self.add(title, topic, 0)
        self.produce(title, topic)

    def end(self, title: str, commits: bool, **fields: object) -> None:
        self.step(title, "EndTxn", self.node, None, Committed=commits, **fields)

    def wait_for(self, state: str) -> None:
        def has_state() -> bool:
            described = self.session.call("DescribeTransactions", self.node, TransactionalIds=[self.name])
            return bool(described["TransactionStates"][0]["TransactionState"] == state)

        eventually(f"the transaction is {state}", has_state)


def transaction_ends(s: Session) -> None:
    topic, producer = s.create_topic("ends"), Producer(s, "new")
    producer.wait_for("Empty")
    producer.end("commit of nothing", True)
    producer.end("abort of nothing", False)
    producer.produce("not added", topic)
    producer.add("missing partition", topic, 0, 9)
    producer.begin("first", topic)
    first = producer.identity
    for title, states in {"open": ["Ongoing"], "none": ["Empty", "Other"]}.items():
        s.step(title, "ListTransactions", producer.node, StateFilters=states, ProducerIdFilters=[first["ProducerId"]])
    s.step("invalid pattern", "ListTransactions", producer.node, 2, TransactionalIdPattern="(")
    producer.end("other producer", True, ProducerId=1 << 40)
    producer.end("future epoch", True, ProducerEpoch=99)
    producer.end("commit", True)
    producer.wait_for("CompleteCommit")
    producer.end("commit again", True, **first)
    producer.end("abort after the commit", False, **first)


def transaction_fencing(s: Session) -> None:
    topic, old = s.create_topic("fencing"), Producer(s, "old")
    old.begin("old", topic)
    new = Producer(s, "new")
    old.begin("fenced", topic)
    old.end("fenced", True)
    old.init("fenced")
    before = new.identity
    new.init("next epoch")
    after, new.identity = new.identity, before
    new.init("next epoch again")
    s.record("InitProducerId repeated", {"IsSame": new.identity == after})
    for timeout_ms in (0, 2**31 - 1):
        new.init(f"timeout {timeout_ms}", timeout_ms)


def transaction_timeout(s: Session) -> None:
    topic, producer = s.create_topic("timeout"), Producer(s, "new", 5000)
    producer.begin("first", topic)
    producer.wait_for("CompleteAbort")
    expired = producer.identity
    producer.begin("too late", s.create_topic("other"))
    producer.end("commit", True)
    producer.end("abort", False)
    producer.identity = expired
    producer.init("recovery")


def transaction_offsets(s: Session) -> None:
    topic, group, producer = s.create_topic("offsets"), Group(s, "group"), Producer(s, "new")

    def commit(title: str, offset: int, **member: object) -> None:
        topics = [{"Name": topic.name, "Partitions": [{"CommittedOffset": offset, "CommittedMetadata": title}]}]
        producer.step(title, "TxnOffsetCommit", group.node, None, GroupId=group.id, Topics=topics, **member)

    def fetch(title: str) -> None:
        request: Message = {"GroupId": group.id, "Topics": [{"Name": topic.name, "PartitionIndexes": [0]}]}
        for is_stable in (False, True):
            s.step(f"{title}, stable {is_stable}", "OffsetFetch", group.node, 7, RequireStable=is_stable, **request)

    commit("not added", 1)
    for offset, outcome in ((2, "Commit"), (3, "Abort")):
        if not s.newest:
            producer.step(outcome, "AddOffsetsToTxn", producer.node, GroupId=group.id)
        commit(f"unknown member before {outcome}", offset, MemberId="unknown", GenerationIdOrMemberEpoch=4)
        commit(outcome, offset)
        fetch(f"before {outcome}")
        producer.end(outcome, outcome == "Commit")
        producer.wait_for(f"Complete{outcome}")
        fetch(f"after {outcome}")


SCENARIOS = [transaction_ends, transaction_fencing, transaction_timeout, transaction_offsets]
