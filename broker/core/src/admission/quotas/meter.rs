//! The limits that apply to one client and topic, and the payment for one request.

use std::{
    ops::Add,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use busbar_proto::{ErrorCode, Refusal};
use tokio::sync::Notify;

use super::{
    Quotas, Resource,
    bucket::{Flow, Ticket},
    connections::ConnectionSlot,
    rate::RateLimiter,
};

/// What a request publishes or reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

impl Cost {
    pub(crate) fn saturating_sub(self, other: Self) -> Self {
        Self { records: self.records.saturating_sub(other.records), bytes: self.bytes.saturating_sub(other.bytes) }
    }

    fn tokens(self, resource: Resource) -> f64 {
        match resource {
            Resource::PublishRecords | Resource::ConsumeRecords => self.records as f64,
            Resource::PublishBytes | Resource::ConsumeBytes => self.bytes as f64,
            Resource::Connections => 0.0,
        }
    }
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { records: self.records + other.records, bytes: self.bytes + other.bytes }
    }
}

/// The limits of one scope under one set of policies. The default has none, and is current while no policy has any.
#[derive(Default)]
pub(crate) struct Meter {
    pub(super) generation: u64,
    pub(super) principal: Arc<str>,
    pub(super) rates: Vec<Arc<RateLimiter>>,
    pub(super) slots: Vec<Arc<ConnectionSlot>>,
}

impl Meter {
    /// Whether the meter may still be used. Otherwise get a new one from [`Quotas::meter`].
    pub(crate) fn is_current(&self, quotas: &Quotas) -> bool {
        self.generation == quotas.generation() && !self.slots.iter().any(|slot| slot.is_revoked())
    }

    pub(crate) fn has_rates(&self) -> bool {
        !self.rates.is_empty()
    }

    /// The seconds in which the tightest limit allows `cost`.
    pub(crate) fn seconds_for(&self, cost: Cost) -> f64 {
        self.rates.iter().map(|rate| cost.tokens(rate.key.resource) / rate.limit).fold(0.0, f64::max)
    }

    /// Pays `cost` if every limit allows it now.
    pub(crate) fn try_pay(&self, quotas: &Arc<Quotas>, source: u64, cost: Cost) -> Option<Payment> {
        let mut payment = self.empty_payment(quotas, source);
        let now = quotas.clock.now();
        for limiter in &self.rates {
            let tokens = cost.tokens(limiter.key.resource);
            if !limiter.bucket.lock().try_take(&payment.flow, tokens, now) {
                return None;
            }
            payment.parts.push(Part { limiter: limiter.clone(), tokens, waiting: None });
        }
        Some(payment)
    }

    /// Starts to pay `cost` at all limits at once. `wake` is notified when one of them is paid, and when the policies
    /// change. Check [`Self::is_current`] between this call and waiting.
    ///
    /// Each limit is a token bucket, and a publish or fetch proceeds once all have supplied its tokens. `waiter_added`
    /// wakes the task that hands new tokens to the queued requests. `source` is a producer id or the partition that is
    /// read, and with the principal forms a *flow*. A flow's requests wait in order, and the tokens of an abandoned
    /// request stay its credit for a retry.
    pub(crate) fn pay(&self, quotas: &Arc<Quotas>, source: u64, cost: Cost, wake: &Arc<Notify>) -> Payment {
        let mut payment = self.empty_payment(quotas, source);
        let now = quotas.clock.now();
        for limiter in &self.rates {
            let tokens = cost.tokens(limiter.key.resource);
            let mut bucket = limiter.bucket.lock();
            let is_paid = bucket.try_take(&payment.flow, tokens, now);
            let mut waiting = None;
            if !is_paid {
                let ticket = bucket.enqueue(&payment.flow, tokens, wake.clone(), now);
                waiting = Some((ticket, now));
                limiter.counters.throttled.fetch_add(1, Relaxed);
                quotas.waiter_added.notify_one();
            }
            payment.parts.push(Part { limiter: limiter.clone(), tokens, waiting });
        }
        payment
    }

    pub(crate) fn account(&self, source: u64) -> Account {
        Account { flow: Flow { principal: self.principal.clone(), source }, rates: self.rates.clone() }
    }

    fn empty_payment(&self, quotas: &Arc<Quotas>, source: u64) -> Payment {
        Payment { quotas: quotas.clone(), flow: Flow { principal: self.principal.clone(), source }, parts: Vec::new() }
    }

    /// The error for a request of `cost` that can't wait any longer. The error names the tightest limit.
    pub(crate) fn refusal(&self, cost: Cost, why: &str) -> Refusal {
        let seconds = |rate: &&Arc<RateLimiter>| cost.tokens(rate.key.resource) / rate.limit;
        match self.rates.iter().max_by(|a, b| seconds(a).total_cmp(&seconds(b))) {
            Some(rate) => rate.key.refusal(rate.limit, why),
            None => ErrorCode::Throttled.refusal(why),
        }
    }
}

/// A payer, and the limits at which it has paid.
#[derive(Debug)]
pub(crate) struct Account {
    flow: Flow,
    rates: Vec<Arc<RateLimiter>>,
}

/// The part of a payment that is for one record.
#[derive(Clone, Debug)]
pub(crate) struct Charge {
    pub(crate) account: Arc<Account>,
    pub(crate) cost: Cost,
}

impl Charge {
    /// Credits the cost to the payer. The credit also counts towards a payment that is still waiting.
    pub(crate) fn refund(self, quotas: &Quotas) {
        let now = quotas.clock.now();
        for limiter in &self.account.rates {
            limiter.bucket.lock().refund(&self.account.flow, None, self.cost.tokens(limiter.key.resource), now);
        }
    }
}

/// The payment for one request, complete or not. Unless it is [spent](Self::spend), dropping it returns what was paid
/// to the request's flow.
pub(crate) struct Payment {
    quotas: Arc<Quotas>,
    flow: Flow,
    parts: Vec<Part>,
}

struct Part {
    limiter: Arc<RateLimiter>,
    tokens: f64,
    /// The place in the bucket's queue, and since when.
    waiting: Option<(Ticket, Instant)>,
}

impl Part {
    fn stop_waiting(&mut self, now: Instant) -> Option<Ticket> {
        let (ticket, since) = self.waiting.take()?;
        let waited_us = u64::try_from(now.saturating_duration_since(since).as_micros()).unwrap_or(u64::MAX);
        self.limiter.counters.waited_us.fetch_add(waited_us, Relaxed);
        Some(ticket)
    }
}

impl Payment {
    pub(crate) fn is_complete(&mut self) -> bool {
        for part in &mut self.parts {
            if part.waiting.is_some_and(|(ticket, _)| !part.limiter.bucket.lock().is_waiting(&self.flow, ticket)) {
                part.stop_waiting(self.quotas.clock.now());
            }
        }
        self.parts.iter().all(|part| part.waiting.is_none())
    }

    /// Makes a complete payment final.
    pub(crate) fn spend(mut self) {
        // The drop refunds every part that is left, so the paid parts are removed.
        self.parts.retain(|part| part.waiting.is_some());
    }
}

impl Drop for Payment {
    fn drop(&mut self) {
        for part in &mut self.parts {
            let now = self.quotas.clock.now();
            let ticket = part.stop_waiting(now);
            part.limiter.bucket.lock().refund(&self.flow, ticket, part.tokens, now);
        }
    }
}
