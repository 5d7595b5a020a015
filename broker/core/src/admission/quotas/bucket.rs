//! A token bucket in which a request pays before it proceeds, in instalments if it costs more than the burst. Pure: the
//! caller supplies the time and wakes the requests.
//!
//! ```text
//!            ┌─ half ─▶ reserved ─▶ equal parts for the waiting principals ─▶ each one's oldest request
//!   rate ────┤
//!            └─ half ─▶ spare ────▶ new requests that it covers, and the waiting ones that need least
//! ```
//! So a huge batch neither starves nor blocks small ones, and few requests are partly paid at any time. While nothing
//! waits, the whole rate goes to `spare`.
//!
//! Invariants: requests never get more than the rate has supplied. What a flow has paid for a request that did not
//! proceed stays its credit for [`CREDIT_KEPT`], so a retry continues where the last attempt stopped.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use super::allocation::Usage;

/// An idle bucket holds this many seconds of its rate, and at least one token.
const BURST: f64 = 0.1;
/// While requests wait, a bucket holds this many seconds, so that a late [`Bucket::distribute`] loses nothing.
const BURST_WHILE_WAITING: f64 = 0.5;
/// Longer than a client's backoff and the pause of its circuit breaker.
const CREDIT_KEPT: Duration = Duration::from_secs(15);
/// With more accounts than this, a flow without one gets no refund.
const ACCOUNTS_MAX: usize = 4096;

/// The requests that share credit and wait in order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow {
    pub(super) principal: Arc<str>,
    /// Stays the same when the client reconnects: a producer id, or the partition that is read.
    pub(super) source: u64,
}

/// Identifies a waiting request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(u64);

/// `W` wakes a waiting request.
#[derive(Debug)]
pub(super) struct Bucket<W> {
    /// Tokens per second.
    rate: f64,
    spare: f64,
    reserved: f64,
    refilled_at: Instant,
    accounts: BTreeMap<Flow, Account<W>>,
    waiting: usize,
    next_ticket: u64,
    usage: Usage,
}

#[derive(Debug)]
struct Account<W> {
    credit: f64,
    waiters: VecDeque<Waiter<W>>,
    /// The account's place in line: the next ticket at the time when the account was created or last had a request
    /// paid.
    since: Ticket,
    refunded_at: Instant,
}

#[derive(Debug)]
struct Waiter<W> {
    ticket: Ticket,
    cost: f64,
    waker: W,
}

impl<W> Account<W> {
    fn need(&self) -> f64 {
        self.waiters.front().map_or(0.0, |first| first.cost - self.credit)
    }

    /// Completes the payment of the requests that `budget` covers.
    fn settle(&mut self, budget: &mut f64, paid: &mut Vec<W>, next: Ticket) {
        while let Some(first) = self.waiters.pop_front_if(|first| first.cost <= self.credit + *budget) {
            let from_credit = first.cost.min(self.credit);
            self.credit -= from_credit;
            *budget -= first.cost - from_credit;
            self.since = next;
            paid.push(first.waker);
        }
    }

    /// As [`Self::settle`], and pays the rest of `budget` towards the next request.
    fn pay(&mut self, budget: &mut f64, paid: &mut Vec<W>, next: Ticket) {
        self.settle(budget, paid, next);
        if !self.waiters.is_empty() {
            self.credit += mem::take(budget);
        }
    }
}

impl<W> Bucket<W> {
    /// A full bucket.
    pub(super) fn new(rate: f64, now: Instant) -> Self {
        Self {
            rate,
            spare: (rate * BURST).max(1.0),
            reserved: 0.0,
            refilled_at: now,
            accounts: BTreeMap::new(),
            waiting: 0,
            next_ticket: 0,
            usage: Usage::default(),
        }
    }

    pub(super) fn set_rate(&mut self, rate: f64, now: Instant) {
        self.refill(now);
        self.rate = rate;
    }

    fn refill(&mut self, now: Instant) {
        let added = self.rate * now.saturating_duration_since(self.refilled_at).as_secs_f64();
        self.refilled_at = self.refilled_at.max(now);

        let mut added_to_reserved = 0.0;
        let mut burst = BURST;
        if self.has_waiters() {
            burst = BURST_WHILE_WAITING;
            added_to_reserved = (added / 2.0).min(self.rate * burst);
        }
        self.reserved += added_to_reserved;

        // The capacity limits the refill, but takes away no tokens that the bucket already has.
        let capacity = (self.rate * burst).max(1.0);
        let refilled = (self.spare + added - added_to_reserved).min(capacity);
        self.spare = refilled.max(self.spare);
    }

    /// Pays `cost` if the flow's credit and the spare tokens cover it, and no earlier request of the flow waits.
    pub(super) fn try_take(&mut self, flow: &Flow, cost: f64, now: Instant) -> bool {
        self.refill(now);
        let account = self.accounts.get_mut(flow);
        let from_credit = account.as_ref().map_or(0.0, |account| account.credit.min(cost));
        if cost - from_credit > self.spare || account.as_ref().is_some_and(|account| !account.waiters.is_empty()) {
            return false;
        }

        if let Some(account) = account {
            account.credit -= from_credit;
        }

        self.spare -= cost - from_credit;
        self.usage.used += cost - from_credit;
        true
    }

    /// Queues a request for [`Self::distribute`].
    pub(super) fn enqueue(&mut self, flow: &Flow, cost: f64, waker: W, now: Instant) -> Ticket {
        self.refill(now);
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.account(flow, now).waiters.push_back(Waiter { ticket, cost, waker });
        self.waiting += 1;
        self.usage.has_waited = true;
        ticket
    }

    fn account(&mut self, flow: &Flow, now: Instant) -> &mut Account<W> {
        let since = Ticket(self.next_ticket);
        let new = || Account { credit: 0.0, waiters: VecDeque::new(), since, refunded_at: now };
        self.accounts.entry(flow.clone()).or_insert_with(new)
    }

    pub(super) fn is_waiting(&self, flow: &Flow, ticket: Ticket) -> bool {
        self.accounts.get(flow).and_then(|account| position(account, ticket)).is_some()
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.waiting > 0
    }

    pub(super) fn wakers(&self) -> impl Iterator<Item = &W> {
        self.accounts.values().flat_map(|account| &account.waiters).map(|waiter| &waiter.waker)
    }

    /// Withdraws a request, waiting or paid. What was paid for it becomes the flow's credit.
    pub(super) fn refund(&mut self, flow: &Flow, ticket: Option<Ticket>, cost: f64, now: Instant) {
        self.refill(now);
        if self.accounts.len() >= ACCOUNTS_MAX && !self.accounts.contains_key(flow) {
            return;
        }

        let account = self.account(flow, now);
        account.refunded_at = now;
        match ticket.and_then(|ticket| position(account, ticket)) {
            Some(at) => {
                account.waiters.remove(at);
                self.waiting -= 1;
            }
            None => account.credit += cost,
        }
    }

    /// Pays the tokens that have accrued to the waiting requests. Returns the wakers of those that are now paid.
    pub(super) fn distribute(&mut self, now: Instant) -> Vec<W> {
        self.refill(now);
        let tokens_before = self.spare + self.reserved;
        let end_of_line = Ticket(self.next_ticket);
        let mut paid = Vec::new();
        let mut waiting: Vec<_> = self.accounts.iter_mut().filter(|(_, account)| !account.waiters.is_empty()).collect();

        let reserved = mem::take(&mut self.reserved);
        Self::pay_principals_equally(&mut waiting, reserved, &mut self.spare, &mut paid, end_of_line);
        Self::pay_smallest_needs(&mut waiting, &mut self.spare, &mut paid, end_of_line);

        self.waiting -= paid.len();
        self.usage.used += tokens_before - self.spare;
        paid
    }

    /// Gives each principal an equal part of the `reserved` tokens, for its oldest accounts first. What is left becomes
    /// `spare`. `waiting` must be sorted by principal.
    fn pay_principals_equally(
        waiting: &mut [(&Flow, &mut Account<W>)],
        reserved: f64,
        spare: &mut f64,
        paid: &mut Vec<W>,
        end_of_line: Ticket,
    ) {
        let principals = waiting.chunk_by(|(a, _), (b, _)| a.principal == b.principal).count();
        let part = reserved / principals.max(1) as f64;
        *spare += reserved;

        for accounts in waiting.chunk_by_mut(|(a, _), (b, _)| a.principal == b.principal) {
            accounts.sort_by_key(|(_, account)| account.since);
            let mut unspent = part;
            for (_, account) in accounts {
                account.pay(&mut unspent, paid, end_of_line);
            }
            *spare -= part - unspent;
        }
    }

    /// Uses the `spare` tokens to complete the requests that need least.
    fn pay_smallest_needs(
        waiting: &mut [(&Flow, &mut Account<W>)],
        spare: &mut f64,
        paid: &mut Vec<W>,
        end_of_line: Ticket,
    ) {
        waiting.sort_by(|(_, a), (_, b)| a.need().total_cmp(&b.need()));
        for (_, account) in waiting.iter_mut() {
            account.settle(spare, paid, end_of_line);
        }

        // If no request was completed, the rest is an instalment for the one that needs least. Otherwise the rest stays
        // spare, because the next request of a paid flow is probably about to arrive.
        if paid.is_empty()
            && let Some((_, account)) = waiting.first_mut()
        {
            account.pay(spare, paid, end_of_line);
        }
    }

    /// The usage since the last call. Also drops the credit that has expired.
    pub(super) fn take_usage(&mut self, now: Instant) -> Usage {
        self.expire_credit(now);

        let unpaid = |account: &Account<W>| {
            (account.waiters.iter().map(|waiter| waiter.cost).sum::<f64>() - account.credit).max(0.0)
        };
        let backlog = self.accounts.values().map(unpaid).sum();
        let paying =
            || self.accounts.values().filter_map(|account| Some((account.waiters.front()?.cost, account.need())));
        let smallest_cost = paying().map(|(cost, _)| cost).reduce(f64::min).unwrap_or_default();
        let smallest_need = paying().map(|(_, need)| need).reduce(f64::min).unwrap_or_default();
        let next = Usage { has_waited: self.waiting > 0, ..Usage::default() };
        Usage { backlog, smallest_cost, smallest_need, ..mem::replace(&mut self.usage, next) }
    }

    fn expire_credit(&mut self, now: Instant) {
        let mut expired = 0.0;
        self.accounts.retain(|_, account| {
            let has_credit = account.credit > 0.0 && now < account.refunded_at + CREDIT_KEPT;
            let is_kept = has_credit || !account.waiters.is_empty();
            if !is_kept {
                expired += account.credit;
            }
            is_kept
        });

        // At a low rate, a token takes longer than a request waits. If each request that gives up destroyed the part of
        // the token that has accrued, no request would ever pass.
        if self.rate < 1.0 && !self.has_spare_token() {
            self.spare = (self.spare + expired).min(1.0);
        }
    }

    pub(super) fn has_spare_token(&self) -> bool {
        self.spare >= 1.0
    }
}

fn position<W>(account: &Account<W>, ticket: Ticket) -> Option<usize> {
    account.waiters.binary_search_by_key(&ticket, |waiter| waiter.ticket).ok()
}
