//! Completes an ECDSA key that lacks its public point. RFC 5915 makes the point optional and Java leaves it out, but
//! ring requires it. The point is taken from the certificate, and ring then checks that the point belongs to the key.
//! Neither ring nor rustls can derive the point, and the manual's conversion of a Java keystore does not add it.

use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer},
    server::ParsedCertificate,
};

use super::der::{BIT_STRING, INTEGER, OCTET_STRING, OID, SEQUENCE, element, take};

/// The OIDs of P-256 and P-384, and the bytes of their scalars.
const CURVES: [(&[u8], usize); 2] = [(b"\x2a\x86\x48\xce\x3d\x03\x01\x07", 32), (b"\x2b\x81\x04\x00\x22", 48)];
const PARAMETERS: u8 = 0xa0;
const PUBLIC_KEY: u8 = 0xa1;

/// The private scalar, in the full length of its curve. It has no `Debug`, because it is secret.
pub(super) struct EcKey(Vec<u8>);

impl EcKey {
    /// `None` unless the key is on a supported curve.
    pub(super) fn parse(key: &PrivateKeyDer<'_>) -> Option<Self> {
        let mut fields = take(&mut key.secret_der(), SEQUENCE)?;
        let _version = take(&mut fields, INTEGER)?;

        let scalar;
        let curve;
        if matches!(key, PrivateKeyDer::Pkcs8(_)) {
            // PKCS#8 names the curve in its algorithm, and then wraps a SEC1 key.
            let mut algorithm = take(&mut fields, SEQUENCE)?;
            let _key_type = take(&mut algorithm, OID)?;
            curve = take(&mut algorithm, OID)?;

            let mut wrapped = take(&mut fields, OCTET_STRING)?;
            let mut sec1_fields = take(&mut wrapped, SEQUENCE)?;
            let _sec1_version = take(&mut sec1_fields, INTEGER)?;
            scalar = take(&mut sec1_fields, OCTET_STRING)?;
        } else {
            // A bare SEC1 key names the curve after the scalar.
            scalar = take(&mut fields, OCTET_STRING)?;
            let mut parameters = take(&mut fields, PARAMETERS)?;
            curve = take(&mut parameters, OID)?;
        }
        let (_, scalar_bytes) = CURVES.into_iter().find(|(oid, _)| *oid == curve)?;

        // Some encoders write the scalar as an integer, with fewer or more leading zeros.
        let digits: Vec<u8> = scalar.iter().copied().skip_while(|byte| *byte == 0).collect();
        let padding = vec![0; scalar_bytes.checked_sub(digits.len())?];
        Some(Self([padding, digits].concat()))
    }

    /// This key with the point of `certificate`. It loads only if the two match.
    pub(super) fn with_point_of(
        &self,
        certificate: &CertificateDer<'_>,
    ) -> Result<PrivateKeyDer<'static>, rustls::Error> {
        let info = ParsedCertificate::try_from(certificate)?.subject_public_key_info();
        let info: &[u8] = info.as_ref();
        // The public key info ends with the count of unused bits, the point's form, and two coordinates.
        let bits = &info[info.len().saturating_sub(2 + 2 * self.0.len())..];

        let point = element(PUBLIC_KEY, &element(BIT_STRING, bits));
        let fields = [element(INTEGER, &[1]), element(OCTET_STRING, &self.0), point].concat();
        Ok(PrivateKeyDer::Sec1(element(SEQUENCE, &fields).into()))
    }
}
