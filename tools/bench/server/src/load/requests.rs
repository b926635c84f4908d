//! Chooses and encodes the next request of a client.

#![expect(clippy::cast_possible_truncation, reason = "keys are below the lengths of vectors")]

use std::sync::atomic::Ordering::Relaxed;

use super::Workload;
use super::clients::{Clients, Kind};
use crate::protocol::etcd;

fn write_key(buf: &mut Vec<u8>, prefix: &[u8], size: usize, mut k: u64) {
    buf.clear();
    buf.extend_from_slice(prefix);
    buf.resize(size.max(prefix.len()), b'0');
    let mut i = buf.len();
    while k > 0 && i > prefix.len() {
        i -= 1;
        buf[i] = b'0' + (k % 10) as u8;
        k /= 10;
    }
}

impl Clients {
    fn pick_key(&mut self) -> u64 {
        let n = self.plan.options.key_space;
        if self.plan.options.sequential {
            self.plan.next_key.fetch_add(1, Relaxed) % n
        } else {
            self.rng.u64(..n)
        }
    }

    fn pick_kind(&mut self, i: u32) -> Kind {
        match self.plan.workload {
            Workload::Put | Workload::Watch => Kind::Put,
            Workload::Get => Kind::Get,
            Workload::Mixed => {
                if self.rng.f64() >= self.plan.options.read_ratio {
                    Kind::Put
                } else {
                    Kind::Get
                }
            }
            Workload::Txn => Kind::Txn,
            Workload::Range => Kind::Range,
            Workload::Load => Kind::Load,
            Workload::LeaseGrant => Kind::Grant,
            Workload::LeaseKeepalive => {
                if self.slots[i as usize].lease == 0 {
                    Kind::SetupGrant
                } else {
                    Kind::KeepAlive
                }
            }
        }
    }

    fn build_load(&mut self, i: u32) -> &'static str {
        let plan = self.plan.clone();
        let a = &plan.options;
        let first = plan.next_key.fetch_add(a.batch, Relaxed);
        let last = (first + a.batch).min(a.key_space);
        self.slots[i as usize].key = last.saturating_sub(first);
        for key in first..last {
            write_key(&mut self.key_buf, a.prefix.as_bytes(), a.key_size, key);
            let value = self.values.pick(&mut self.rng);
            etcd::txn_put_op(&mut self.body, 2, &self.key_buf, value);
        }
        etcd::TXN
    }

    /// Encodes the next request of slot `i` into `self.body`, and returns its path.
    pub(super) fn build(&mut self, i: u32) -> &'static str {
        let plan = self.plan.clone();
        let a = &plan.options;
        let prefix = a.prefix.as_bytes();
        self.body.clear();
        let kind = self.pick_kind(i);
        self.slots[i as usize].kind = kind;
        match kind {
            Kind::Put => {
                let key = self.pick_key();
                write_key(&mut self.key_buf, prefix, a.key_size, key);
                let value = self.values.pick(&mut self.rng);
                etcd::put(&mut self.body, &self.key_buf, value);
                if plan.workload == Workload::Watch {
                    let at = self.body.len() - a.val_size;
                    let start = self.slots[i as usize].start;
                    self.body[at..at + 8].copy_from_slice(&start.to_le_bytes());
                }
                etcd::PUT
            }
            Kind::Get => {
                let key = self.pick_key();
                write_key(&mut self.key_buf, prefix, a.key_size, key);
                etcd::get(&mut self.body, &self.key_buf, a.serializable);
                etcd::RANGE
            }
            Kind::Range => {
                let first = self.rng.u64(..=a.key_space - a.range_keys);
                write_key(&mut self.key_buf, prefix, a.key_size, first);
                write_key(&mut self.end_buf, prefix, a.key_size, first + a.range_keys - 1);
                self.end_buf.push(0);
                etcd::range(&mut self.body, &self.key_buf, &self.end_buf, a.serializable);
                etcd::RANGE
            }
            Kind::Txn => {
                let key = self.pick_key();
                self.slots[i as usize].key = key;
                write_key(&mut self.key_buf, prefix, a.key_size, key);
                let value = self.values.pick(&mut self.rng);
                let rev = self.revisions[key as usize];
                etcd::txn_cas(&mut self.body, &mut self.scratch, &self.key_buf, value, rev);
                etcd::TXN
            }
            Kind::Load => self.build_load(i),
            Kind::Grant | Kind::SetupGrant => {
                etcd::lease_grant(&mut self.body, a.lease_ttl);
                etcd::LEASE_GRANT
            }
            Kind::KeepAlive => {
                etcd::lease_keepalive(&mut self.body, self.slots[i as usize].lease);
                etcd::LEASE_KEEPALIVE
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::write_key;

    #[test]
    fn keys_are_zero_padded() {
        let mut b = Vec::new();
        write_key(&mut b, b"p/", 8, 42);
        assert_eq!(b, b"p/000042");
        write_key(&mut b, b"", 8, 99_999_999);
        assert_eq!(b, b"99999999");
        write_key(&mut b, b"", 32, 0);
        assert_eq!(b, [b'0'; 32]);
    }
}
