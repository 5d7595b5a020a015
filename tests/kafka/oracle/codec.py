"""Kafka's messages as dictionaries, encoded by the schemas in Kafka's own jar. It shares no code with Busbar."""

import functools
import io
import json
import re
import struct
import zipfile
from typing import Any

import install

Message = dict[str, Any]
Field = dict[str, Any]

NUMBERS = {"bool": "?", "int8": "b", "int16": "h", "uint16": "H", "int32": "i", "int64": "q", "float64": "d"}
NO_UUID = bytes(16)


@functools.cache
def schema(name: str) -> dict[str, Any]:
    jar = install.apache_kafka() / "libs" / f"kafka-clients-{install.KAFKA_VERSION}.jar"
    with zipfile.ZipFile(jar) as archive:
        text = archive.read(f"common/message/{name}.json").decode()
    parsed: dict[str, Any] = json.loads(re.sub(r"^\s*//.*", "", text, flags=re.M))
    return parsed


def unsigned_varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + unsigned_varint(value >> 7)


def read_unsigned_varint(source: io.BytesIO) -> int:
    (byte,) = source.read(1)
    return byte if byte < 0x80 else byte & 0x7F | read_unsigned_varint(source) << 7


class Codec:
    """One version of one message. Encoding leaves out the given fields that the version lacks."""

    def __init__(self, name: str, version: int) -> None:
        self._schema = schema(name)
        self._version = version
        self.flexible = self._within(self._schema["flexibleVersions"])

    def encode(self, message: Message) -> bytes:
        return self._encode_struct(self._schema["fields"], message)

    def decode(self, source: io.BytesIO) -> Message:
        message = self._decode_struct(self._schema["fields"], source)
        if rest := source.read():
            raise ValueError(f"{len(rest)} bytes follow the {self._schema['name']}")
        return message

    def _within(self, versions: str) -> bool:
        if versions == "none":
            return False
        first, _, last = versions.replace("+", "-32767").partition("-")
        return int(first) <= self._version <= int(last or first)

    def _fields_of(self, field: Field) -> list[Field]:
        common = {shared["name"]: shared for shared in self._schema.get("commonStructs", [])}
        fields: list[Field] = field.get("fields") or common[field["type"].removeprefix("[]")]["fields"]
        return fields

    def _encode_struct(self, fields: list[Field], message: Message) -> bytes:
        if unknown := message.keys() - {field["name"] for field in fields}:
            raise KeyError(f"{self._schema['name']} has no {unknown}")
        present = (field for field in fields if self._within(field["versions"]) and "tag" not in field)
        values = (self._encode(field, field["type"], message.get(field["name"], _default(field))) for field in present)
        return b"".join(values) + (b"\0" if self.flexible else b"")

    def _encode(self, field: Field, kind: str, value: Any) -> bytes:  # noqa: ANN401
        if kind in NUMBERS:
            return struct.pack(">" + NUMBERS[kind], value)
        if kind == "uuid":
            return bytes(value)
        if kind[0].isupper():
            nullable = self._within(field.get("nullableVersions", "none")) and kind == field["type"]
            if value is None:
                return b"\xff"
            return (b"\1" if nullable else b"") + self._encode_struct(self._fields_of(field), value)
        content = value.encode() if isinstance(value, str) else value
        length = -1 if content is None else len(content)
        prefix = unsigned_varint(length + 1) if self.flexible else struct.pack(_length_format(kind), length)
        if kind.startswith("[]"):
            return prefix + b"".join(self._encode(field, kind[2:], item) for item in content or [])
        return prefix + (content or b"")

    def _decode_struct(self, fields: list[Field], source: io.BytesIO) -> Message:
        present = [field for field in fields if self._within(field["versions"])]
        message = {field["name"]: self._decode(field, field["type"], source) for field in present if "tag" not in field}
        tagged = {int(field["tag"]): field for field in present if "tag" in field}
        for _ in range(read_unsigned_varint(source) if self.flexible else 0):
            field = tagged[read_unsigned_varint(source)]
            content = io.BytesIO(source.read(read_unsigned_varint(source)))
            message[field["name"]] = self._decode(field, field["type"], content)
        return message

    def _decode(self, field: Field, kind: str, source: io.BytesIO) -> Any:  # noqa: ANN401
        if kind in NUMBERS:
            return _read(">" + NUMBERS[kind], source)
        if kind == "uuid":
            return source.read(16)
        nullable = self._within(field.get("nullableVersions", "none")) and kind == field["type"]
        if kind[0].isupper():
            is_null = nullable and _read(">b", source) < 0
            return None if is_null else self._decode_struct(self._fields_of(field), source)
        length = read_unsigned_varint(source) - 1 if self.flexible else _read(_length_format(kind), source)
        if length < 0:
            if not nullable:
                raise ValueError(f"{field['name']} must not be null in {self._schema['name']} v{self._version}")
            return None
        if kind.startswith("[]"):
            return [self._decode(field, kind[2:], source) for _ in range(length)]
        return source.read(length).decode() if kind == "string" else source.read(length)


def _length_format(kind: str) -> str:
    return ">h" if kind == "string" else ">i"


def _read(layout: str, source: io.BytesIO) -> int:
    value: int = struct.unpack(layout, source.read(struct.calcsize(layout)))[0]
    return value


def _default(field: Field) -> object:
    kind, default = field["type"], str(field.get("default", ""))
    if default == "null":
        return None
    if kind == "bool":
        return default.lower() == "true"
    if kind in NUMBERS:
        return int(default or "0", 0)
    return {"string": default, "uuid": NO_UUID, "bytes": b"", "records": None}.get(kind, [] if "[]" in kind else {})
