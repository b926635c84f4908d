//! The delivery of extensions, such as health reports and the leader's announcements.

use kontiki::codec::encode_extension;
use kontiki_raft::{Extension, NodeId};

use crate::{
    kernel::{Stream, nanos},
    world::{
        Checked, World,
        node::{NO_MESSAGE, NodeEvent},
        place,
    },
};

impl World {
    /// Sends an extension, subject to message loss and delay. It has its own random stream, and
    /// counts neither as a Raft message nor towards the bandwidth of its link.
    pub(super) fn send_extension(
        &mut self,
        id: NodeId,
        to: NodeId,
        extension: &Extension,
    ) -> Checked {
        let store = self.process(id)?.store;
        let settings = &self.network.settings;
        let range = nanos(settings.delay.0)..=nanos(settings.delay.1);
        let key = id.get() << 16 | to.get();
        let is_lost = self.dice.chance(settings.loss, Stream::Extensions, key, self.now);
        // A partition may still deliver what is in flight, so it must also be checked here.
        if place(to) < self.nodes.len() && !is_lost && !self.network.is_cut(id, to) {
            let at = self.now + self.dice.within(&range, Stream::Extensions, !key, self.now);
            let mut encoded = Vec::new();
            encode_extension(extension, &mut encoded);
            let bytes = encoded.into();
            self.schedule(
                at,
                to,
                NodeEvent::Arrives { from: id, store, bytes, number: NO_MESSAGE },
            );
        }
        Ok(())
    }
}
