"""A client of `rolling_restarts.py`, which describes its arguments and commands."""

import asyncio
import sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer


async def produce(servers: list[str], topic: str, name: str) -> None:
    async with AIOKafkaProducer(bootstrap_servers=servers, transactional_id=name) as producer:
        while line := await asyncio.to_thread(sys.stdin.readline):
            command, *values = line.split()
            if command == "begin":
                await producer.begin_transaction()
                sent = [await producer.send(topic, value.encode(), partition=at) for at, value in enumerate(values)]
                await asyncio.gather(*sent)
            elif command == "commit":
                await producer.commit_transaction()
            else:
                await producer.abort_transaction()
            print("ok", flush=True)


async def consume(servers: list[str], topic: str, name: str) -> None:
    settings = {"group_id": name, "isolation_level": "read_committed", "auto_offset_reset": "earliest"}
    async with AIOKafkaConsumer(topic, bootstrap_servers=servers, **settings) as consumer:
        async for record in consumer:
            print(f"read {record.offset} {record.value.decode()}", flush=True)


def main() -> None:
    role, bootstrap, topic, name = sys.argv[1:]
    asyncio.run((produce if role == "produce" else consume)(bootstrap.split(","), topic, name))


if __name__ == "__main__":
    main()
