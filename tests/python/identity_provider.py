"""Makes keys and JWTs with PyJWT, as an identity provider would.

    identity_provider.py ISSUER AUDIENCE

Prints one JSON object. "keys" has the public keys as JWKs, and "tokens" the JWTs, both by name. A valid token has the
name of its key. All tokens have the subject "alice".
"""

import json
import sys
import time

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa


def main(issuer: str, audience: str) -> None:
    signers = {
        "rsa": ("RS256", rsa.generate_private_key(public_exponent=65537, key_size=2048)),
        "ec": ("ES256", ec.generate_private_key(ec.SECP256R1())),
        "ed": ("EdDSA", ed25519.Ed25519PrivateKey.generate()),
    }
    keys = {
        name: jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True)
        | {"kid": name, "alg": algorithm, "use": "sig"}
        for name, (algorithm, key) in signers.items()
    }
    now = int(time.time())

    def sign(algorithm: str, key: object, kid: str = "rsa", **changes: object) -> str:
        claims = {"iss": issuer, "aud": audience, "sub": "alice", "exp": now + 3600} | changes
        return jwt.encode(claims, key, algorithm, headers={"kid": kid})

    tokens = {name: sign(*signer, kid=name) for name, signer in signers.items()} | {
        "expired": sign(*signers["rsa"], exp=now - 3600),
        "wrong issuer": sign(*signers["rsa"], iss=f"{issuer}/other"),
        "wrong audience": sign(*signers["rsa"], aud="other"),
        "alg none": sign("none", None),
        "HMAC with the public key": sign("HS256", keys["rsa"]["n"]),
        "another algorithm of the key": sign("PS256", signers["rsa"][1]),
        "the algorithm of another key": sign(*signers["ec"]),
    }
    print(json.dumps({"keys": keys, "tokens": tokens}))


if __name__ == "__main__":
    main(*sys.argv[1:])
