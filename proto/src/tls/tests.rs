//! PEM files as people save them, and the errors for those that can't be used.

use rustls::pki_types::PrivateKeyDer;

use super::*;

/// A block whose contents are the bytes 1 to 6.
fn block(label: &str) -> String {
    format!("-----BEGIN {label}-----\nAQID\nBAUG\n-----END {label}-----\n")
}

#[test]
fn certificates_are_found_however_the_file_was_saved() {
    let one = block("CERTIFICATE");
    let two = one.repeat(2);
    let utf16 = |unit: fn(u16) -> [u8; 2]| format!("\u{feff}{two}").encode_utf16().flat_map(unit).collect::<Vec<_>>();
    for (what, file) in [
        ("plain", two.clone().into_bytes()),
        ("byte order marks", format!("\u{feff}{one}\u{feff}{one}").into_bytes()),
        ("CRLF", two.replace('\n', "\r\n").into_bytes()),
        ("CR", two.replace('\n', "\r").into_bytes()),
        ("UTF-16 LE", utf16(u16::to_le_bytes)),
        ("UTF-16 BE", utf16(u16::to_be_bytes)),
        ("indented", two.replace('\n', " \n\t  ").into_bytes()),
        ("one line", two.replace('\n', " ").into_bytes()),
        ("from JSON", two.replace('\n', "\\n").into_bytes()),
        ("no final newlines", one.trim_end().repeat(2).into_bytes()),
        ("text around", [b"# Soci\xe9t\xe9\n", one.as_bytes(), b"subject=CN=a\n", one.as_bytes(), b"end"].concat()),
        ("with a key", format!("{}{two}", block("PRIVATE KEY")).into_bytes()),
        ("a third commented out", format!("# {}\n{two}", one.trim_end().replace('\n', "\n# ")).into_bytes()),
    ] {
        let found = certificates(&file).unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(found.iter().map(|der| der.to_vec()).collect::<Vec<_>>(), [[1, 2, 3, 4, 5, 6]; 2], "{what}");
    }
}

#[test]
fn a_damaged_file_is_refused_whole() {
    let one = block("CERTIFICATE");
    for (file, error) in [
        (Vec::new(), PemError::Missing("certificate")),
        (block("CERTIFICATE REQUEST").into_bytes(), PemError::Missing("certificate")),
        (vec![0x30, 0x82, 1, 2], PemError::Missing("certificate")),
        (format!("{one}{}", &one[..35]).into_bytes(), PemError::Damaged(5)),
        (format!("{}\n{one}", &one[..35]).into_bytes(), PemError::Damaged(1)),
        (format!("{one}\n{}", one.replace("AQID", "A?ID")).into_bytes(), PemError::Damaged(6)),
    ] {
        assert_eq!(certificates(&file), Err(error));
    }
}

#[test]
fn each_key_format_is_recognised() {
    let key = |file: String| private_key(file.as_bytes());
    assert!(matches!(key(block("PRIVATE KEY") + &block("CERTIFICATE")), Ok(PrivateKeyDer::Pkcs8(_))));
    assert!(matches!(key(block("RSA PRIVATE KEY")), Ok(PrivateKeyDer::Pkcs1(_))));
    assert!(matches!(key(block("EC PARAMETERS") + &block("EC PRIVATE KEY")), Ok(PrivateKeyDer::Sec1(_))));
    for (file, error) in [
        (block("ENCRYPTED PRIVATE KEY"), PemError::EncryptedKey),
        (block("RSA PRIVATE KEY").replace("AQID", "Proc-Type: 4,ENCRYPTED\n\nAQID"), PemError::EncryptedKey),
        (block("OPENSSH PRIVATE KEY"), PemError::UnsupportedKey),
        (block("PRIVATE KEY").repeat(2), PemError::SeveralKeys),
        (block("PUBLIC KEY"), PemError::Missing("private key")),
    ] {
        assert_eq!(key(file), Err(error));
    }
}
