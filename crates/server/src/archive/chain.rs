//! Checks that consecutive objects omit no segment and no revision.

use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;

use super::{
    DamageKind,
    format::{Item, Manifest, Object, Record, Records},
};

/// The position of a reader within a snapshot or the segments after it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chain {
    /// The ID of the last segment.
    id: u64,
    /// The revision after that segment.
    revision: i64,
    /// The revision of the last key in the snapshot's parts.
    key_revision: i64,
}

impl Chain {
    /// Starts after the segment `id`, whose last event has `revision`.
    pub(crate) const fn new(id: u64, revision: i64) -> Self {
        Self { id, revision, key_revision: 0 }
    }

    /// Decodes the next object, and passes its items to `each`.
    pub(crate) fn read<B>(
        &mut self,
        object: Object,
        content: Bytes,
        each: &mut dyn FnMut(Item) -> ControlFlow<B>,
    ) -> Result<ControlFlow<B>, DamageKind> {
        let check = |is_valid: bool| is_valid.then_some(()).ok_or(DamageKind::Invalid);
        let mut records = Records(content);
        let header = match object {
            Object::Manifest(sequence) => {
                return Manifest::parse(records.0, sequence).map(|_| Continue(()));
            }
            Object::Segment(sequence) => Some(records.segment(sequence)?),
            Object::Part(..) => None,
        };
        check(header.as_ref().is_none_or(|it| it.previous_id == self.id))?;
        for item in records {
            let item = item?;
            if let Item::Record(Record::Event(event)) = &item {
                let revision = event.mod_revision;
                if header.is_some() {
                    check((self.revision..=self.revision + 1).contains(&revision))?;
                    self.revision = revision;
                } else {
                    check((self.key_revision..=self.revision).contains(&revision))?;
                    self.key_revision = revision;
                }
            }
            if let Break(result) = each(item) {
                return Ok(Break(result));
            }
        }
        let Some(segment) = header else { return Ok(Continue(())) };
        check(self.revision == segment.last_revision())?;
        self.id = segment.id;
        Ok(each(Item::End(Box::new(segment))))
    }
}
