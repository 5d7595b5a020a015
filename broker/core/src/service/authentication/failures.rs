//! Recent failed logins: how long to delay the next refusal for each source, and which tokens were refused. Only
//! refusals are delayed, so a client with valid credentials is never locked out by another at its address. Pure: the
//! caller supplies the time.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};

use ring::digest;

/// The delay after a source's first failure. Each further failure doubles the delay.
const DELAY_MIN: Duration = Duration::from_millis(25);
const DELAY_MAX: Duration = Duration::from_secs(1);
/// A source is forgotten after this long without a failure.
const FORGET_AFTER: Duration = Duration::from_secs(60);
const SOURCES_MAX: usize = 4096;
const TOKENS_MAX: usize = 4096;

/// Stands for a token in memory, where the token itself is not kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TokenDigest([u8; 32]);

impl TokenDigest {
    pub(super) fn of(token: &str) -> Self {
        Self(digest::digest(&digest::SHA256, token.as_bytes()).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

/// Where a request came from: an IPv4 address or an IPv6 /64, because one host often has all of a /64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source(Option<IpAddr>);

impl Source {
    pub(super) fn of(remote_address: Option<&str>) -> Self {
        let address = remote_address.and_then(|address| address.parse::<SocketAddr>().ok());
        Self(address.map(|address| match address.ip().to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
            ip => ip,
        }))
    }
}

/// The failed logins of one node.
#[derive(Default)]
pub(super) struct Failures {
    /// Each source's last delay, and the time of that failure.
    sources: BTreeMap<Source, (Duration, Instant)>,
    /// When the forgotten sources were last removed.
    swept_at: Option<Instant>,
    tokens: BTreeSet<TokenDigest>,
}

impl Failures {
    /// Records a failure, and returns how long to delay the refusal.
    pub(super) fn record(&mut self, source: Source, now: Instant) -> Duration {
        if self.swept_at.is_none_or(|at| now.saturating_duration_since(at) >= FORGET_AFTER) {
            self.sources.retain(|_, (_, at)| now.saturating_duration_since(*at) < FORGET_AFTER);
            self.swept_at = Some(now);
        }

        if self.sources.len() >= SOURCES_MAX && !self.sources.contains_key(&source) {
            return DELAY_MAX;
        }

        let delay = (self.last_delay(source, now) * 2).clamp(DELAY_MIN, DELAY_MAX);
        self.sources.insert(source, (delay, now));
        delay
    }

    /// The delay of the source's last refusal; zero if it has had no recent failure.
    pub(super) fn last_delay(&self, source: Source, now: Instant) -> Duration {
        let recent = self.sources.get(&source).filter(|(_, at)| now.saturating_duration_since(*at) < FORGET_AFTER);
        recent.map_or(Duration::ZERO, |(delay, _)| *delay)
    }

    /// Remembers that a token need not wait for another refresh before it is refused.
    ///
    /// An unknown token may just be new, so its first login waits for a *refresh* of the node's users or JWT keys.
    pub(super) fn remember(&mut self, token: TokenDigest) {
        if self.tokens.len() >= TOKENS_MAX {
            self.tokens.pop_first();
        }
        self.tokens.insert(token);
    }

    pub(super) fn remembers(&self, token: TokenDigest) -> bool {
        self.tokens.contains(&token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(address: &str) -> Source {
        Source::of(Some(address))
    }

    #[test]
    fn the_delay_grows_for_each_source_and_is_forgotten() {
        let mut failures = Failures::default();
        let now = Instant::now();
        let delays = [(); 8].map(|()| failures.record(source("192.0.2.1:1"), now).as_millis());
        assert_eq!(delays, [25, 50, 100, 200, 400, 800, 1000, 1000]);
        assert_eq!(failures.record(source("[::ffff:192.0.2.1]:2"), now), DELAY_MAX, "the same host");
        assert_eq!(failures.record(source("192.0.2.2:1"), now), DELAY_MIN);
        assert_eq!(failures.record(source("192.0.2.1:1"), now + FORGET_AFTER), DELAY_MIN);
        assert_eq!(source("[2001:db8::1]:1"), source("[2001:db8::2]:1"));
        assert_ne!(source("[2001:db8::1]:1"), source("[2001:db8:0:1::1]:1"));
    }

    #[test]
    fn many_sources_and_tokens_take_bounded_memory_and_reset_no_delay() {
        let mut failures = Failures::default();
        let now = Instant::now();
        for number in 0..SOURCES_MAX * 2 {
            let delay = failures.record(source(&format!("[2001:db8:{number:x}::1]:1")), now);
            assert_eq!(delay, if number < SOURCES_MAX { DELAY_MIN } else { DELAY_MAX });
            failures.remember(TokenDigest::of(&number.to_string()));
        }
        assert_eq!((failures.sources.len(), failures.tokens.len()), (SOURCES_MAX, TOKENS_MAX));
        assert_eq!(failures.record(source("[2001:db8::1]:1"), now), DELAY_MIN * 2);
        failures.record(source("192.0.2.1:1"), now + FORGET_AFTER);
        assert_eq!(failures.sources.len(), 1);
    }
}
