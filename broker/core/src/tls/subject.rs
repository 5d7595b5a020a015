//! A certificate's subject as Java writes it (RFC 2253), because that text is the principal in Kafka's ACLs.

use busbar_machine::catalog::KafkaAcl;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// The attributes that are written by keyword. Others are written as their OID, with the value in hexadecimal.
const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

// The tags of ASN.1's strings.
const UTF8: u32 = 12;
const PRINTABLE: u32 = 19;
const TELETEX: u32 = 20;
const IA5: u32 = 22;
const GENERAL: u32 = 27;
const BMP: u32 = 30;

/// The subject as text, with the most specific part first. A subject that is too long for any ACL is cut. With the
/// prefix `User:` the cut text is still too long, so it matches no ACL by accident.
pub(super) fn text(subject: &X509Name<'_>) -> String {
    let mut parts: Vec<String> =
        subject.iter().map(|part| part.iter().map(attribute).collect::<Vec<_>>().join("+")).collect();
    parts.reverse();
    let mut text = parts.join(",");
    text.truncate(text.floor_char_boundary(KafkaAcl::PRINCIPAL_BYTES_MAX));
    text
}

fn attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let oid = attribute.attr_type().to_id_string();
    let tag = attribute.attr_value().tag().0;
    let bytes = attribute.as_slice();
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == oid).map(|(_, keyword)| *keyword);
    let value = match decode(tag, bytes) {
        Some(text) if keyword.is_some() => escape(&text),
        _ => hexadecimal(tag, bytes),
    };
    format!("{}={value}", keyword.unwrap_or(&oid))
}

fn decode(tag: u32, bytes: &[u8]) -> Option<String> {
    match tag {
        UTF8 | PRINTABLE | IA5 | GENERAL => Some(String::from_utf8_lossy(bytes).into_owned()),
        TELETEX => Some(bytes.iter().copied().map(char::from).collect()),
        BMP => {
            let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().copied().map(u16::from_be_bytes).collect();
            Some(String::from_utf16_lossy(&units))
        }
        _ => None,
    }
}

/// Puts a backslash before special characters, and before leading and trailing spaces.
fn escape(value: &str) -> String {
    let leading_spaces = value.len() - value.trim_start_matches(' ').len();
    let inner = leading_spaces..value.trim_end_matches(' ').len();
    let mut escaped = String::new();
    for (at, character) in value.char_indices() {
        if ",=+<>#;\"\\".contains(character) || !inner.contains(&at) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// `#` and the value's DER encoding. In DER, a length of 128 or more follows 0x81 (one byte) or 0x82 (two bytes).
fn hexadecimal(tag: u32, bytes: &[u8]) -> String {
    let head = match bytes.len() {
        length @ ..0x80 => format!("#{tag:02x}{length:02x}"),
        length @ 0x80..0x100 => format!("#{tag:02x}81{length:02x}"),
        length => format!("#{tag:02x}82{length:04x}"),
    };
    bytes.iter().fold(head, |text, byte| text + &format!("{byte:02x}"))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

    #[test]
    fn a_subject_is_reversed_and_escaped() {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "Acme, Inc.");
        params.distinguished_name.push(DnType::OrganizationalUnitName, " a=é ");
        params.distinguished_name.push(DnType::CommonName, "shop");
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 5]), "17");
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate.der()).unwrap();
        assert_eq!(super::text(parsed.subject()), r"2.5.4.5=#0c023137,CN=shop,OU=\ a\=é\ ,O=Acme\, Inc.");
    }
}
