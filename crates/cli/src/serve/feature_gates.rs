//! `--feature-gates`: etcd's switches for new features. None has an effect in Kontiki. As in etcd,
//! an unknown gate is rejected.

/// The name of each gate, and why it has no effect.
const GATES: [(&str, &str); 12] = [
    ("AllAlpha", NONE),
    ("AllBeta", NONE),
    ("CompactHashCheck", COMPARED),
    ("FastLeaseKeepAlive", "lease renewals are batched and replicated through the Raft log"),
    ("InitialCorruptCheck", COMPARED),
    ("LeaseCheckpoint", "lease renewals are always replicated to all members"),
    ("LeaseCheckpointPersist", "lease renewals are always replicated to all members"),
    ("NonBlockingDefrag", "a member always keeps serving during a defragmentation"),
    ("PriorityRequest", "lease revocations are never rejected under load"),
    ("SetMemberLocalAddr", "the operating system selects the source address of peer connections"),
    ("StopGRPCServiceOnDefrag", "the store does not need defragmentation"),
    ("TxnModeWriteWithSharedBuffer", "Kontiki does not use bbolt"),
];

const NONE: &str = "Kontiki has no feature gates of its own";
const COMPARED: &str = "members continuously check for divergence and repair it automatically";

/// Returns the specified gates, each with the reason why it has no effect.
pub(super) fn read(text: &str) -> Result<Vec<(&'static str, &'static str)>, String> {
    let gates = text.split(',').map(str::trim).filter(|gate| !gate.is_empty());
    gates
        .map(|gate| {
            let (name, value) = gate
                .split_once('=')
                .ok_or_else(|| format!("{gate:?}: expected NAME=true or NAME=false"))?;
            let (name, value) = (name.trim(), value.trim());
            if crate::go_literal::parse_bool(value).is_none() {
                return Err(format!("{name}={value}: the value must be true or false"));
            }
            GATES.iter().find(|(known, _)| *known == name).copied().ok_or_else(|| {
                let known: Vec<&str> = GATES.iter().map(|(name, _)| *name).collect();
                format!("unknown feature gate {name:?}; expected one of {}", known.join(", "))
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gate_of_etcd_3_8_is_accepted() {
        assert_eq!(read("NonBlockingDefrag=true").unwrap().len(), 1);
    }

    #[test]
    fn an_unknown_gate_is_rejected() {
        let parsed = read("InitialCorruptCheck=true, LeaseCheckpoint=false,").unwrap();
        assert_eq!(
            parsed.iter().map(|(name, _)| *name).collect::<Vec<_>>(),
            ["InitialCorruptCheck", "LeaseCheckpoint"]
        );
        assert_eq!(read(""), Ok(Vec::new()));
        for (text, why) in [
            ("NoSuchGate=true", "unknown feature gate \"NoSuchGate\""),
            ("LeaseCheckpoint", "expected NAME=true"),
            ("LeaseCheckpoint=yes", "must be true or false"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
