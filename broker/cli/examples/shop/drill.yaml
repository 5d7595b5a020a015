name: drill
topics: [orders]
groups: [stock, billing, shipping]
fault: {delay: 1s, duplicate_percent: 100, expires_after: 10m}
