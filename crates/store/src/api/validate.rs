//! Stateless request validation, which runs before a command is proposed.
//!
//! The checks run in etcd's order, because the first failure determines the error.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Included, Unbounded},
};

use crate::{
    api::{
        range_end::Span,
        request::{
            Compare, DeleteRangeRequest, PutRequest, RangeRequest, Request, RequestOp, SortOrder,
            SortTarget, TxnRequest,
        },
    },
    error::RequestError,
};

/// The default limit on the comparisons or operations in one list of a transaction. It matches
/// etcd's default for `--max-txn-ops`.
pub const TXN_OPS_MAX: usize = 128;

/// Validates a request before it is proposed.
///
/// Each list in a transaction may contain at most `txn_ops_max` items. The limit for a nested
/// transaction is its parent's limit minus the length of the parent's longest list.
///
/// # Errors
///
/// Returns the first [`RequestError`] found. The checks run in the same order as in etcd.
pub fn validate(request: &Request, txn_ops_max: usize) -> Result<(), RequestError> {
    match request {
        Request::Put(put) => put.validate(),
        Request::DeleteRange(delete) => delete.validate(),
        Request::Txn(txn) => txn.validate(txn_ops_max),
        Request::Compact(_) => Ok(()),
    }
}

impl RangeRequest {
    /// Validates the request without reading the store.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::EmptyKey`] or [`RequestError::InvalidSortOption`].
    pub fn validate(&self) -> Result<(), RequestError> {
        check_key(&self.key)?;
        let is_known =
            self.sort_order != SortOrder::Unknown && self.sort_target != SortTarget::Unknown;
        if is_known { Ok(()) } else { Err(RequestError::InvalidSortOption) }
    }
}

impl PutRequest {
    fn validate(&self) -> Result<(), RequestError> {
        check_key(&self.key)?;
        if self.ignore_value && !self.value.is_empty() {
            return Err(RequestError::ValueProvided);
        }
        if self.ignore_lease && self.lease != 0 {
            return Err(RequestError::LeaseProvided);
        }
        Ok(())
    }
}

impl DeleteRangeRequest {
    fn validate(&self) -> Result<(), RequestError> {
        check_key(&self.key)
    }
}

impl TxnRequest {
    /// Validates the transaction without reading the store. See [`validate`].
    ///
    /// # Errors
    ///
    /// Returns the first [`RequestError`] found. The checks run in the same order as in etcd.
    pub fn validate(&self, txn_ops_max: usize) -> Result<(), RequestError> {
        self.check_ops(txn_ops_max)?;
        check_writes(&self.success)?;
        check_writes(&self.failure)?;
        Ok(())
    }

    fn check_ops(&self, budget: usize) -> Result<(), RequestError> {
        let longest = self.compare.len().max(self.success.len()).max(self.failure.len());
        let nested_budget = budget.checked_sub(longest).ok_or(RequestError::TooManyOperations)?;
        for Compare { key, .. } in &self.compare {
            check_key(key)?;
        }
        for op in self.success.iter().chain(&self.failure) {
            match op {
                RequestOp::Range(range) => range.validate()?,
                RequestOp::Put(put) => put.validate()?,
                RequestOp::DeleteRange(delete) => delete.validate()?,
                RequestOp::Txn(txn) => txn.check_ops(nested_budget)?,
                RequestOp::Empty => return Err(RequestError::EmptyOperation),
            }
        }
        Ok(())
    }
}

fn check_key(key: &[u8]) -> Result<(), RequestError> {
    if key.is_empty() { Err(RequestError::EmptyKey) } else { Ok(()) }
}

/// The possible writes of a branch: the keys that it puts and the spans that it deletes.
type Writes<'a> = (BTreeSet<&'a [u8]>, Deleted<'a>);

/// Rejects a branch that puts a key twice, or puts a key that it also deletes.
///
/// Unlike in etcd, the order of nested transactions does not matter. One gap in etcd's rules is
/// preserved, because clients use it to replace all keys: a deletion with the range end `\0` never
/// conflicts with a put. The result is well defined, because each write has its own sub revision.
fn check_writes(ops: &[RequestOp]) -> Result<Writes<'_>, RequestError> {
    let mut puts = BTreeSet::new();
    let mut deleted = Deleted::default();
    for op in ops {
        if let RequestOp::DeleteRange(delete) = op {
            deleted.insert_range(delete);
        }
    }
    for op in ops {
        let RequestOp::Txn(txn) = op else { continue };
        let (then_puts, then_deleted) = check_writes(&txn.success)?;
        let (else_puts, else_deleted) = check_writes(&txn.failure)?;
        let is_repeated = |key| puts.contains(key) || deleted.contains(key);
        // Only one of the two branches is taken, so both may change the same key.
        if then_puts.iter().chain(&else_puts).copied().any(is_repeated)
            || then_deleted.contains_any(&puts)
            || else_deleted.contains_any(&puts)
        {
            return Err(RequestError::DuplicateKey);
        }
        puts.extend(then_puts);
        puts.extend(else_puts);
        deleted.extend(then_deleted);
        deleted.extend(else_deleted);
    }
    for op in ops {
        let RequestOp::Put(put) = op else { continue };
        if deleted.contains(&put.key) || !puts.insert(&put.key) {
            return Err(RequestError::DuplicateKey);
        }
    }
    Ok((puts, deleted))
}

/// The keys that a branch deletes, as a map of disjoint spans from start to end.
///
/// Overlapping spans are merged, so that validation takes O(n log n) time.
#[derive(Default)]
struct Deleted<'a>(BTreeMap<&'a [u8], End<'a>>);

/// The end of a span.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End<'a> {
    /// Just before this key.
    Before(&'a [u8]),
    /// Just after this key, and before every greater key.
    After(&'a [u8]),
}

impl<'a> Deleted<'a> {
    fn insert_range(&mut self, delete: &'a DeleteRangeRequest) {
        match Span::new(&delete.key, &delete.range_end) {
            Span::One(key) => self.insert(key, End::After(key)),
            Span::Until(key, end) => self.insert(key, End::Before(end)),
            // The gap in etcd's rules that `check_writes` preserves.
            Span::From(_) | Span::Empty => {}
        }
    }

    fn insert(&mut self, mut start: &'a [u8], mut end: End<'a>) {
        if let Some((&earlier, &earlier_end)) = self.0.range(..=start).next_back()
            && reaches(earlier_end, start)
        {
            start = earlier;
            end = later(earlier_end, end);
        }
        while let Some((&next, &next_end)) = self.0.range(start..).next()
            && reaches(end, next)
        {
            end = later(end, next_end);
            self.0.remove(next);
        }
        self.0.insert(start, end);
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.0.range(..=key).next_back().is_some_and(|(_, end)| reaches(*end, key))
    }

    fn contains_any(&self, keys: &BTreeSet<&[u8]>) -> bool {
        let first_from = |start: &[u8]| keys.range::<[u8], _>((Included(start), Unbounded)).next();
        self.0.iter().any(|(start, end)| first_from(start).is_some_and(|key| reaches(*end, key)))
    }

    fn extend(&mut self, other: Self) {
        for (start, end) in other.0 {
            self.insert(start, end);
        }
    }
}

/// Whether a span that starts at or before `key` and ends at `end` contains `key`.
fn reaches(end: End<'_>, key: &[u8]) -> bool {
    match end {
        End::Before(end) => key < end,
        End::After(last) => key <= last,
    }
}

fn later<'a>(a: End<'a>, b: End<'a>) -> End<'a> {
    let order = |end| match end {
        End::Before(key) => (key, false),
        End::After(key) => (key, true),
    };
    if order(a) < order(b) { b } else { a }
}
