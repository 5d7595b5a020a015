//! The client's messages in PLAIN (RFC 4616), OAUTHBEARER (RFC 7628) and SCRAM (RFC 5802). Pure. No type here
//! implements `Debug`, because they hold credentials.

use base64::{Engine as _, engine::general_purpose::STANDARD};

/// A token, and the principal that the client says it belongs to.
pub(super) struct TokenLogin<'a> {
    pub(super) principal: Option<&'a str>,
    pub(super) token: &'a str,
}

/// `[authzid] NUL user NUL password`. Nobody may act as another.
pub(super) fn plain(message: &str) -> Option<TokenLogin<'_>> {
    let (acts_as, rest) = message.split_once('\0')?;
    let (user, token) = rest.split_once('\0')?;
    (acts_as.is_empty() || acts_as == user).then_some(TokenLogin { principal: Some(user), token })
}

/// A GS2 header, then `key=value` pairs that each end with 0x01. Extensions are skipped.
pub(super) fn oauth_bearer(message: &str) -> Option<TokenLogin<'_>> {
    let (principal, pairs) = gs2_header(message)?;
    let value = pairs.strip_prefix('\x01')?.split('\x01').find_map(|pair| pair.strip_prefix("auth="))?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(TokenLogin { principal, token: token.trim_start() })
}

/// Splits `n,[a=authzid],` off a message. Channel binding is not offered, so a client may not require it.
fn gs2_header(message: &str) -> Option<(Option<&str>, &str)> {
    let (acts_as, rest) = message.strip_prefix(['n', 'y'])?.strip_prefix(',')?.split_once(',')?;
    let acts_as = if acts_as.is_empty() { None } else { Some(acts_as.strip_prefix("a=")?) };
    Some((acts_as.filter(|name| !name.is_empty()), rest))
}

/// SCRAM's first message.
pub(super) struct ClientFirst<'a> {
    pub(super) header: &'a str,
    /// All after the header.
    pub(super) bare: &'a str,
    /// Not unescaped, because no user's name has a character that is escaped.
    pub(super) user: &'a str,
    pub(super) nonce: &'a str,
}

pub(super) fn client_first(message: &str) -> Option<ClientFirst<'_>> {
    let (acts_as, bare) = gs2_header(message)?;
    let mut attributes = bare.split(',');
    let user = attributes.next()?.strip_prefix("n=")?;
    let nonce = attributes.next()?.strip_prefix("r=")?;
    let header = &message[..message.len() - bare.len()];
    (acts_as.is_none_or(|name| name == user) && !nonce.is_empty()).then_some(ClientFirst { header, bare, user, nonce })
}

/// SCRAM's second message.
pub(super) struct ClientFinal<'a> {
    pub(super) without_proof: &'a str,
    pub(super) proof: Vec<u8>,
}

/// `None` unless the message repeats the `header` of the first one, and the server's `nonce`.
pub(super) fn client_final<'a>(message: &'a str, header: &str, nonce: &str) -> Option<ClientFinal<'a>> {
    let (without_proof, proof) = message.rsplit_once(",p=")?;
    let mut attributes = without_proof.split(',');
    let is_bound = attributes.next()?.strip_prefix("c=")? == STANDARD.encode(header);
    // librdkafka before 2.6.1 puts its own nonce in front a second time.
    let is_fresh = attributes.next()?.strip_prefix("r=")?.ends_with(nonce);
    (is_bound && is_fresh).then_some(ClientFinal { without_proof, proof: STANDARD.decode(proof).ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(login: Option<TokenLogin<'_>>) -> Option<(Option<&str>, &str)> {
        login.map(|login| (login.principal, login.token))
    }

    #[test]
    fn a_token_is_read_only_from_a_well_formed_message() {
        assert_eq!(parts(plain("\0shop\0secret")), Some((Some("shop"), "secret")));
        assert_eq!(parts(plain("shop\0shop\0secret")), Some((Some("shop"), "secret")));
        assert!(["", "shop\0secret", "admin\0shop\0secret"].into_iter().all(|message| plain(message).is_none()));
        assert_eq!(parts(oauth_bearer("n,,\x01auth=Bearer a.b\x01\x01")), Some((None, "a.b")));
        assert_eq!(parts(oauth_bearer("n,a=shop,\x01host=h\x01auth=bearer a\x01\x01")), Some((Some("shop"), "a")));
        for message in ["", "\x01", "p=tls,,\x01auth=Bearer a\x01\x01", "n,,\x01auth=Basic a\x01\x01", "n,,\x01\x01"] {
            assert!(oauth_bearer(message).is_none(), "{message:?}");
        }
    }

    #[test]
    fn scram_messages_must_belong_to_one_exchange() {
        let first = client_first("n,,n=user,r=abc,extension=1").unwrap();
        assert_eq!(
            (first.header, first.bare, first.user, first.nonce),
            ("n,,", "n=user,r=abc,extension=1", "user", "abc")
        );
        for message in ["n,a=admin,n=user,r=abc", "n,,m=x,n=user,r=abc", "n,,n=user,r=", "p=tls,,n=user,r=abc"] {
            assert!(client_first(message).is_none(), "{message}");
        }
        let proof = |message| client_final(message, "n,,", "abcXYZ").map(|last| last.proof);
        assert_eq!(proof("c=biws,r=abcXYZ,p=AQI="), Some(vec![1, 2]));
        assert_eq!(proof("c=biws,r=abcabcXYZ,p=AQI="), Some(vec![1, 2]));
        for message in ["c=eSws,r=abcXYZ,p=AQI=", "c=biws,r=abc,p=AQI=", "c=biws,r=abcXYZ", "c=biws,r=abcXYZ,p=!"] {
            assert_eq!(proof(message), None, "{message}");
        }
    }
}
