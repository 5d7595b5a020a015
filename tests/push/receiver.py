"""A service behind TLS that checks and reads each request with the SDKs of Standard Webhooks and CloudEvents.

It first publishes a record with a Kafka client. Then it logs each request as a JSON line.

Usage: receiver.py PORT LOG CERTIFICATE KEY SECRET KAFKA_SERVERS TRACEPARENT
"""

import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cloudevents.core.bindings.http import HTTPMessage, from_http_event
from confluent_kafka import Producer
from standardwebhooks.webhooks import Webhook

port, log, certificate, key, secret, kafka_servers, traceparent = sys.argv[1:]


class Receiver(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        headers, body = dict(self.headers), self.rfile.read(int(self.headers["content-length"]))
        Webhook(secret).verify(body, headers)
        event = from_http_event(HTTPMessage(headers, body))
        status = 200 if self.headers.get_all("authorization") == ["Bearer current"] else 401
        line = {"status": status, "event": event.get_attributes(), "data": event.get_data(), **headers}
        with open(log, "a") as file:
            file.write(json.dumps(line, default=str, separators=(",", ":")) + "\n")
        self.send_response_only(status)
        self.send_header("content-length", "0")
        self.end_headers()


producer = Producer({"bootstrap.servers": kafka_servers})
producer.produce(
    "orders",
    key="Zoë",
    value='{"total": 12.50}',
    headers={"traceparent": traceparent, "region": "eu", "Authorization": "Bearer forged", "Host": "a\r\nb: c"},
)
assert producer.flush(60) == 0
del producer

tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(certificate, key)
server = ThreadingHTTPServer(("127.0.0.1", int(port)), Receiver)
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
