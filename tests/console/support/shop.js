// The traffic of a small shop, on a secure cluster: each application has its own principal.

const TOPICS = { orders: 4, "orders.v2": 2, payments: 2, shipments: 1, "page-views": 3 };

/** Principal, topic, records per second. */
const PRODUCERS = [
  ["checkout", "orders", 160],
  ["mobile-app", "orders", 60],
  ["checkout", "payments", 140],
  ["warehouse", "shipments", 12],
  ["storefront", "page-views", 600],
];

/** Group, topic, members, more flags. */
const GROUPS = [
  ["billing", "orders", 2],
  ["fulfilment", "orders", 1],
  ["fulfilment-v2", "orders.v2", 1],
  ["ledger", "payments", 2],
  ["mailer", "shipments", 1, "--max-deliveries", "1", "--exec", `grep -qv '"total":[789]\\.'`],
  ["analytics", "page-views", 1],
];

const POLICIES = `name: orders-v2
topics: [orders]
split: [{topic: orders.v2, percent: 10}]
---
name: page-views
topics: [page-views]
rate_limit: {publish_records_per_second: 5000}
---
name: ledger
topics: [payments]
groups: [ledger]
redelivery: {max_deliveries: 8, lease: 1m}
breaker: {failures: 5, open_for: 1s}
`;

const TICK_MS = 250;

/** Starts the traffic, and returns a function that ends it. */
export async function runShop(cluster) {
  for (const [name, partitions] of Object.entries(TOPICS))
    await cluster.createTopic(name, "--partitions", `${partitions}`, "--replicas", "1", "--retention", "7d");
  await cluster.applyPolicy(POLICIES);
  for (const [group, topic, members, ...flags] of GROUPS) {
    for (let member = 1; member <= members; member++) {
      cluster.spawn(["sub", topic, "--group", group, "--member", `${group}-${member}`, ...flags]);
    }
  }
  const tokens = new Map();
  const feeds = [];
  for (const [principal, topic, perSecond] of PRODUCERS) {
    if (!tokens.has(principal)) tokens.set(principal, await cluster.createUser(principal, "--publish", "*"));
    const flags = ["--key-separator", " ", "-H", `source=${principal}`];
    feeds.push([cluster.spawn(["pub", topic, ...flags], { token: tokens.get(principal) }).stdin, perSecond]);
  }
  let id = 10_000;
  const record = () => `customer-${++id % 997} {"id":${id},"total":${(id * 37) % 100}.${id % 10}5,"currency":"EUR"}\n`;
  const timer = setInterval(() => {
    const wave = 1 + Math.sin(Date.now() / 7000) / 5;
    for (const [stdin, perSecond] of feeds.filter(([stdin]) => !stdin.writableNeedDrain)) {
      stdin.write(Array.from({ length: Math.round((perSecond * wave * TICK_MS) / 1000) }, record).join(""));
    }
  }, TICK_MS);
  return () => clearInterval(timer);
}
