//! Administration as JSON. The handlers translate; the brokers authorize, validate and audit.

mod access;
mod asyncapi;
mod dead_letters;
mod diagnostics;
mod erasures;
mod groups;
mod policies;
mod rename;
mod topics;
mod traffic;
mod transactions;
mod trash;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use crate::{
    paging::{Page, Paging},
    problem::Problem,
    state::Gateway,
};

pub(crate) fn router() -> OpenApiRouter<Gateway> {
    let routers = [
        topics::router(),
        rename::router(),
        trash::router(),
        erasures::router(),
        groups::router(),
        transactions::router(),
        dead_letters::router(),
        policies::router(),
        access::router(),
        traffic::router(),
        diagnostics::router(),
        asyncapi::router(),
    ];
    routers.into_iter().fold(OpenApiRouter::new(), OpenApiRouter::merge)
}

/// Where a page is in its list.
#[derive(Debug, Serialize, ToSchema)]
struct PageInfo {
    /// The items on all pages.
    total: usize,
    /// The value of `after` for the next page; null on the last one.
    #[schema(required)]
    next: Option<String>,
}

/// One page of `items`, in the order of `key`.
fn page<T>(paging: &Paging, items: Vec<T>, key: impl Fn(&T) -> String) -> Result<(Vec<T>, PageInfo), Problem> {
    let total = items.len();
    let Page { items, next } = paging.page(items, key)?;
    Ok((items, PageInfo { total, next }))
}

/// Which part of a long, sorted list a page has.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PageOrder {
    /// Start with the highest value of `sort`.
    descending: Option<bool>,
    /// Leave out this many items at the start. Unlike `after`, it suits values that change between requests.
    skip: Option<u32>,
}

impl PageOrder {
    /// One page of `items`, in the order of `value`, and of `key` among equal values.
    fn page<T>(
        &self,
        paging: &Paging,
        items: Vec<T>,
        value: impl Fn(&T) -> u64,
        key: impl Fn(&T) -> String,
    ) -> Result<(Vec<T>, PageInfo), Problem> {
        // `Paging` orders by text, so the value and the key are joined into one text.
        let mut keyed = Vec::with_capacity(items.len());
        for item in items {
            let rank = if self.descending == Some(true) { u64::MAX - value(&item) } else { value(&item) };
            let sort_key = format!("{} {}", number_key(rank), key(&item));
            keyed.push((sort_key, item));
        }
        // `skip` counts sorted items.
        keyed.sort_unstable_by(|a, b| a.0.cmp(&b.0));

        let total = keyed.len();
        let rest = keyed.into_iter().skip(self.skip.unwrap_or(0) as usize);
        let Page { items, next } = paging.page(rest, |(key, _)| key.clone())?;
        Ok((items.into_iter().map(|(_, item)| item).collect(), PageInfo { total, next }))
    }
}

/// A key that sorts as the number does.
fn number_key(number: impl Into<u64>) -> String {
    format!("{:020}", number.into())
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Search {
    /// Only names that contain this text, in upper or lower case.
    contains: Option<String>,
}

impl Search {
    fn matches(&self, name: &str) -> bool {
        self.contains.as_ref().is_none_or(|part| name.to_lowercase().contains(&part.to_lowercase()))
    }
}

/// Checks a number against the range that the OpenAPI document states.
fn within<T: PartialOrd + std::fmt::Display>(name: &str, value: T, least: T, most: T) -> Result<T, Problem> {
    if value >= least && value <= most {
        Ok(value)
    } else {
        Err(Problem::invalid(format_args!("{name} is {value}: it must be from {least} to {most}")))
    }
}
