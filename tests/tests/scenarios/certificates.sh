# Writes certificates as other tools issue them into the directory $1. Each file has a chain, and then its key.
set -eu
cd "$1"

ca=basicConstraints=critical,CA:TRUE
host=subjectAltName=IP:127.0.0.1

# issue NAME KEY ISSUER EXTENSIONS [FLAG..]. KEY is a curve, or the bits of an RSA key.
issue() {
    name=$1 key=$2 issuer=$3
    echo "$4" | tr ' ' '\n' >extensions
    shift 4
    case $key in
    P-*) openssl genpkey -algorithm EC -pkeyopt "ec_paramgen_curve:$key" -out "$name.key" ;;
    *) openssl genrsa -out "$name.key" "$key" ;;
    esac
    case $issuer in
    self) set -- -signkey "$name.key" "$@" ;;
    *) set -- -CA "$issuer" -CAkey "$issuer.key" "$@" ;;
    esac
    # No subject has a common name.
    openssl req -new -key "$name.key" -subj "/O=$name" |
        openssl x509 -req -set_serial 1 -extfile extensions "$@" >"$name.pem"
    # A chain leaves out its root.
    : >"$name.chain"
    if [ "$issuer" != self ]; then
        cat "$issuer.chain" >>"$name.pem"
        cp "$name.pem" "$name.chain"
    fi
    cat "$name.pem" "$name.key" >"$name"
}

issue ca P-256 self $ca
issue p521-ca P-521 self $ca
issue rsa-ca 2048 self $ca
issue rsa1024-ca 1024 self $ca
issue sha512-ca P-256 ca $ca -sha512
issue expired-ca P-256 ca $ca -days 0
issue public-ca P-256 expired-ca $ca

issue rsa-sha512 P-256 rsa-ca $host -sha512
issue ecdsa-sha512 P-256 ca $host -sha512
issue cross-signed P-256 public-ca $host
for kind in p521 rsa1024 sha512 expired; do
    issue under-$kind P-256 $kind-ca $host
done
issue client-only P-256 ca "$host extendedKeyUsage=clientAuth"
issue dns-only P-256 ca subjectAltName=DNS:shop.svc

# Java's keys lack the public point.
issue java-P-256 P-256 ca $host
issue java-P-384 P-384 ca $host
openssl ec -in java-P-256.key -no_public | cat ca.pem java-P-256.pem - >java-P-256
openssl ec -in java-P-384.key -no_public | openssl pkcs8 -topk8 -nocrypt | cat java-P-384.pem - >java-P-384
openssl ec -in ca.key -no_public | cat java-P-256.pem - >java-mismatch

# expired-ca is valid for the second in which it was issued.
sleep 1
