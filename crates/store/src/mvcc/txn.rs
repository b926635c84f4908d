//! Transactions: evaluates the comparisons, runs the state-dependent checks, then executes the
//! operations.
//!
//! Nested comparisons, and all checks that can reject the transaction, are evaluated on the state
//! before the outermost transaction. Once the first operation runs, only a disk failure can stop
//! the rest, so a rejected transaction has changed nothing.

use std::{cmp::Ordering, collections::BTreeSet};

use crate::{
    api::{
        compressed::Values,
        range_end::Span,
        request::{Compare, CompareResult, CompareTarget, PutRequest, RequestOp, TxnRequest},
        response::{ResponseOp, TxnResponse},
    },
    error::{Fatal, StoreError},
    index::KeyEntry,
    mvcc::{
        read::readable_in_txn,
        state::{State, Write, complete},
    },
};

/// The branches that a transaction takes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) succeeded: bool,
    /// The plans of the nested transactions in the branch that is taken, in order.
    nested: Vec<Self>,
}

impl Plan {
    /// The operations that will run.
    pub(crate) fn branch<'a>(&self, txn: &'a TxnRequest) -> &'a [RequestOp] {
        if self.succeeded { &txn.success } else { &txn.failure }
    }
}

impl State {
    /// Evaluates the comparisons and validates the operations that will run.
    pub(crate) fn plan(&self, txn: &TxnRequest) -> Result<Plan, StoreError> {
        let plan = self.evaluate(txn)?;
        self.check_operations(&Self::path(txn, &plan))?;
        Ok(plan)
    }

    /// Returns the operations that will run, with nested transactions flattened.
    pub(crate) fn path<'a>(txn: &'a TxnRequest, plan: &Plan) -> Vec<&'a RequestOp> {
        let mut path = Vec::new();
        flatten(txn, plan, &mut path);
        path
    }

    fn evaluate(&self, txn: &TxnRequest) -> Result<Plan, Fatal> {
        let mut plan = Plan { succeeded: true, nested: Vec::new() };
        for guard in &txn.compare {
            if !self.holds(guard)? {
                plan.succeeded = false;
                break;
            }
        }
        for op in plan.branch(txn) {
            if let RequestOp::Txn(nested) = op {
                plan.nested.push(self.evaluate(nested)?);
            }
        }
        Ok(plan)
    }

    fn holds(&self, guard: &Compare) -> Result<bool, Fatal> {
        let mut is_empty = true;
        let span = Span::new(&guard.key, &guard.range_end);
        if let Span::One(key) = span {
            // A range would take two searches.
            if let Some(entry) = self.index.get(key).filter(|entry| entry.live().is_some()) {
                return self.holds_for(guard, key, entry);
            }
        } else {
            let mut scratch = Vec::new();
            for (key, entry) in self.index.span(span).filter(|(_, entry)| entry.live().is_some()) {
                is_empty = false;
                if !self.holds_for(guard, key.load(&mut scratch), entry)? {
                    return Ok(false);
                }
            }
        }
        if !is_empty {
            return Ok(true);
        }
        // Treat it as one missing key: numeric fields are zero, and value comparisons are false.
        Ok(match &guard.target {
            CompareTarget::Version(operand)
            | CompareTarget::Create(operand)
            | CompareTarget::Mod(operand)
            | CompareTarget::Lease(operand) => is_related(guard.result, 0.cmp(operand)),
            CompareTarget::Value(_) => false,
            CompareTarget::Unknown => is_related(guard.result, Ordering::Equal),
        })
    }

    fn holds_for(&self, guard: &Compare, key: &[u8], entry: &KeyEntry) -> Result<bool, Fatal> {
        let Some(hit) = entry.at(self.position.revision) else { return Ok(true) };
        let version = hit.newest.expect("a current read returns the newest version");
        let order = match &guard.target {
            CompareTarget::Version(operand) => version.version.cmp(operand),
            CompareTarget::Create(operand) => version.create_revision.cmp(operand),
            CompareTarget::Mod(operand) => version.at.main.cmp(operand),
            CompareTarget::Lease(operand) => version.lease.cmp(operand),
            CompareTarget::Value(operand) => {
                complete(&self.tail, &self.segments, key, hit)?.value.cmp(operand)
            }
            CompareTarget::Unknown => Ordering::Equal,
        };
        Ok(is_related(guard.result, order))
    }

    /// Returns the first error in `path`, in the order of etcd 3.7.
    fn check_operations(&self, path: &[&RequestOp]) -> Result<(), StoreError> {
        let needs_key = |put: &PutRequest| put.ignore_value || put.ignore_lease;
        // The keys that some put needs, and those of them that exist at the current operation.
        let needed: BTreeSet<&[u8]> = path
            .iter()
            .filter_map(|op| match op {
                RequestOp::Put(put) if needs_key(put) => Some(&put.key[..]),
                _ => None,
            })
            .collect();
        let mut existing = needed.clone();
        existing.retain(|key| self.index.get(key).and_then(KeyEntry::live).is_some());
        for op in path {
            match op {
                RequestOp::Put(put) => {
                    self.check_lease(put)?;
                    let is_created = needed.contains(&put.key[..]) && existing.insert(&put.key);
                    if is_created && needs_key(put) {
                        return Err(StoreError::KeyNotFound);
                    }
                }
                // A deletion with the range end `\0` may come before a put of the same key. etcd
                // panics there; here the put finds no key.
                RequestOp::DeleteRange(delete) => {
                    if let Some(bounds) = Span::new(&delete.key, &delete.range_end).bounds() {
                        existing.extract_if(bounds, |_| true).for_each(drop);
                    }
                }
                RequestOp::Empty => return Err(StoreError::KeyNotFound),
                RequestOp::Range(range) => {
                    readable_in_txn(range.revision, &self.position)?;
                }
                RequestOp::Txn(_) => {}
            }
        }
        Ok(())
    }
}

/// Appends the operations that will run to `path`, flattening nested transactions.
fn flatten<'a>(txn: &'a TxnRequest, plan: &Plan, path: &mut Vec<&'a RequestOp>) {
    let mut nested = plan.nested.iter();
    for op in plan.branch(txn) {
        match (op, op_plan(op, &mut nested)) {
            (RequestOp::Txn(txn), Some(plan)) => flatten(txn, plan, path),
            _ => path.push(op),
        }
    }
}

/// The plan that belongs to `op`, if it is a transaction.
fn op_plan<'a>(op: &RequestOp, plans: &mut std::slice::Iter<'a, Plan>) -> Option<&'a Plan> {
    if matches!(op, RequestOp::Txn(_)) { plans.next() } else { None }
}

fn is_related(result: CompareResult, order: Ordering) -> bool {
    match result {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
        CompareResult::NotEqual => order != Ordering::Equal,
        CompareResult::Unknown => true,
    }
}

impl Write<'_> {
    /// Runs the operations of a transaction that has been planned.
    pub(crate) fn txn(
        &mut self,
        txn: &TxnRequest,
        plan: &Plan,
        values: Values,
    ) -> Result<TxnResponse, Fatal> {
        let mut nested = plan.nested.iter();
        let mut responses = Vec::with_capacity(plan.branch(txn).len());
        for op in plan.branch(txn) {
            let plan = op_plan(op, &mut nested);
            responses.push(match (op, plan) {
                (RequestOp::Range(range), _) => ResponseOp::Range(self.range(range)?),
                (RequestOp::Put(put), _) => ResponseOp::Put(self.put(put, values)?),
                (RequestOp::DeleteRange(delete), _) => {
                    ResponseOp::DeleteRange(self.delete_range(delete)?)
                }
                (RequestOp::Txn(txn), Some(plan)) => ResponseOp::Txn(self.txn(txn, plan, values)?),
                (RequestOp::Txn(_) | RequestOp::Empty, _) => {
                    unreachable!("State::plan rejects or resolves this case")
                }
            });
        }
        Ok(TxnResponse { revision: 0, succeeded: plan.succeeded, responses })
    }
}
