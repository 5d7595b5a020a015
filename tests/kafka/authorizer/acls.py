"""Generates ACLs and filters from few names, so that they often overlap."""

from random import Random

from authorizer.broker import SUBJECTS
from oracle.codec import Message

ANY, ALL, MATCH, LITERAL, PREFIXED, DENY, ALLOW = 1, 2, 2, 3, 4, 2, 3
TOPIC, GROUP, CLUSTER, TRANSACTIONAL_ID = 2, 3, 4, 5
# The topics and the groups that exist.
NAMES = ["a", "a.dlq", "ab", "b"]
PRINCIPALS = [f"User:{SUBJECTS['shop'][1]}", f"User:{SUBJECTS['namesake'][1]}", "User:*"] * 5
PRINCIPALS += ["User:CN=shop", "User:CN=*", "Group:*"]
HOSTS = ["*"] * 10 + ["127.0.0.1", "127.0.0.2"] * 2 + ["localhost", "127.0.0.0/8"]
EVERYTHING: Message = {"ResourceTypeFilter": ANY, "PatternTypeFilter": ANY, "Operation": ANY, "PermissionType": ANY}
EVERYTHING |= {"ResourceNameFilter": None, "PrincipalFilter": None, "HostFilter": None}


def acl(random: Random) -> Message:
    """A few are invalid."""
    resource = random.choice([TOPIC] * 10 + [GROUP] * 6 + [CLUSTER] * 4 + [TRANSACTIONAL_ID] * 4 + [6, 7])
    names = ["kafka-cluster"] * 9 + ["*"] if resource == CLUSTER else [*NAMES, "a", "*"] * 3 + ["a.", "a*", ""]
    drawn: Message = {
        "ResourceType": resource,
        "ResourceName": random.choice(names),
        "ResourcePatternType": random.choice([LITERAL, LITERAL, PREFIXED]),
        "Principal": random.choice(PRINCIPALS),
        "Host": random.choice(HOSTS),
        "Operation": random.choice([*range(ALL, 16), *range(ALL, 9), ALL]),
        "PermissionType": random.choice([ALLOW, ALLOW, ALLOW, DENY]),
    }
    # Busbar refuses a denial for a host's name, which Kafka stores although it denies nothing.
    return drawn | {"PermissionType": ALLOW} if drawn["Host"] == "localhost" else drawn


def acl_filter(random: Random) -> Message:
    like = acl(random)
    fields = {f"{field}Filter": like[field] for field in ("ResourceType", "ResourceName", "Principal", "Host")}
    fields |= {field: like[field] for field in ("Operation", "PermissionType")}
    chosen = {field: value for field, value in fields.items() if random.random() < 0.3}
    return EVERYTHING | chosen | {"PatternTypeFilter": random.choice([ANY, MATCH, MATCH, LITERAL, PREFIXED])}
