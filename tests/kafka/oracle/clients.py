"""Scenarios that set quotas, passwords and the configs of a group."""

from oracle.codec import Message
from oracle.session import Session, errors
from processes import eventually

GROUP_RESOURCE = 32
EXACT, DEFAULT = 0, 1
SHA_256, SHA_512 = 1, 2


def quotas(s: Session) -> None:
    user = {"EntityType": "user", "EntityName": s.name("alice")}
    rate: Message = {"Key": "producer_byte_rate", "Value": 1024}
    exact: Message = {"EntityType": "user", "MatchType": EXACT, "Match": s.name("alice")}

    def alter(title: str, entity: Message, *operations: Message) -> None:
        s.step(title, "AlterClientQuotas", Entries=[{"Entity": [entity], "Ops": list(operations)}])

    alter("unknown type", user | {"EntityType": "team"}, rate)
    alter("empty name", user | {"EntityName": ""}, rate)
    alter("unknown key", user, rate | {"Key": "nonesuch"})
    alter("zero", user, rate | {"Value": 0})
    alter("fraction", user, rate | {"Value": 1.5})
    alter("valid", user, rate)
    eventually("the quota is listed", lambda: s.call("DescribeClientQuotas", Components=[exact])["Entries"])
    filters: dict[str, list[Message]] = {
        "exact": [exact],
        "with a client": [exact, {"EntityType": "client-id", "MatchType": DEFAULT, "Match": None}],
        "type twice": [exact, exact],
        "no name": [exact | {"Match": None}],
        "unknown type": [exact | {"EntityType": "team"}],
    }
    for title, components in filters.items():
        s.step(title, "DescribeClientQuotas", Components=components, Strict=True)
    alter("remove", user, rate | {"Remove": True})
    eventually("the quota is gone", lambda: not s.call("DescribeClientQuotas", Components=[exact])["Entries"])


def passwords(s: Session) -> None:
    alter, describe = "AlterUserScramCredentials", "DescribeUserScramCredentials"
    user: Message = {"Name": s.name("alice")}
    credential = user | {"Mechanism": SHA_256}
    new = credential | {"Iterations": 8192, "Salt": b"salt", "SaltedPassword": bytes(32)}
    s.step("missing", describe, Users=[user])
    for field, value in (("Name", ""), ("Mechanism", 0), ("Iterations", 4095), ("Iterations", 16385)):
        s.step(f"{field} {value!r}", alter, Upsertions=[new | {field: value}])
    s.step("twice", alter, Upsertions=[new, new])
    s.step("valid", alter, Upsertions=[new])
    eventually("the password is listed", lambda: not errors(s.call(describe, Users=[user])))
    s.step("set", describe, Users=[user])
    s.step("twice", describe, Users=[user, user])
    s.step("remove another", alter, Deletions=[credential | {"Mechanism": SHA_512}])
    s.step("remove", alter, Deletions=[credential])
    s.step("remove again", alter, Deletions=[credential])


def group_configs(s: Session) -> None:
    group: Message = {"ResourceType": GROUP_RESOURCE, "ResourceName": s.name("configured")}
    timeout = "consumer.session.timeout.ms"
    described = [group | {"ConfigurationKeys": [timeout]}]
    s.step("default", "DescribeConfigs", Resources=described)
    for name, value in (("nonesuch", "1"), (timeout, "1"), (timeout, "50000")):
        configs = [{"Name": name, "Value": value}]
        s.step(f"{name}={value}", "IncrementalAlterConfigs", Resources=[group | {"Configs": configs}])
    eventually("the config is listed", lambda: "'50000'" in str(s.call("DescribeConfigs", Resources=described)))
    s.step("set", "DescribeConfigs", Resources=described)


SCENARIOS = [quotas, passwords, group_configs]
