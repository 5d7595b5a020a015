// A client of rolling_restarts.py, which describes its arguments and commands.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";

// Unlike an import, this searches NODE_PATH.
const { Kafka, logLevel } = createRequire(import.meta.url)("kafkajs");
const [role, bootstrap, topic, name] = process.argv.slice(2);
const kafka = new Kafka({ brokers: bootstrap.split(","), logLevel: logLevel.NOTHING });

async function produce() {
  const producer = kafka.producer({ transactionalId: name, idempotent: true, maxInFlightRequests: 1 });
  await producer.connect();
  let transaction;
  for await (const line of createInterface({ input: process.stdin })) {
    const [command, ...values] = line.split(" ");
    if (command === "begin") {
      transaction = await producer.transaction();
      // If one broker of a send fails, kafkajs can send the others' records again, with new sequence numbers.
      for (const [partition, value] of values.entries()) {
        await transaction.send({ topic, messages: [{ value, partition }] });
      }
      const topics = [{ topic, partitions: [{ partition: 0, offset: "0" }] }];
      await transaction.sendOffsets({ consumerGroupId: `${name}-input`, topics });
    } else if (command === "commit") {
      await transaction.commit();
    } else {
      await transaction.abort();
    }
    console.log("ok");
  }
  await producer.disconnect();
}

async function consume() {
  const consumer = kafka.consumer({ groupId: name });
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({ eachMessage: async ({ message }) => console.log(`read ${message.offset} ${message.value}`) });
}

await (role === "produce" ? produce() : consume());
