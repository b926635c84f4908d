//! The health reports of a script's cluster. They share the links with the messages, but are not
//! printed. The other extensions are.

use kontiki_raft::{Extension, Input, MemberHealth, NodeId, Problem, RaftCore, Tolerance};

use super::{
    cluster::{Cluster, Result},
    command::{Command, Link, Pace},
    network::Parcel,
};

impl Cluster {
    /// Sends a node's extensions, and probes its disk. Returns whether the core received an input.
    pub(crate) fn run_reports(
        &mut self,
        from: NodeId,
        extensions: Vec<(NodeId, Extension)>,
    ) -> Result<bool> {
        let node = self.node(from)?;
        if node.core.is_none() {
            return Ok(false);
        }
        let mut inputs = Vec::new();
        if node.disk_pace == Pace::Fast && std::mem::take(&mut node.is_probing) {
            inputs.push(Input::DiskProbed);
        }
        for (to, extension) in extensions {
            if self.without_reports.contains(&to) {
                inputs.push(Input::ExtensionUnsupported { id: to });
            } else {
                self.extensions_sent += 1;
                if let Some(line) = self.names.show_extension(Link { from, to }, &extension) {
                    self.print_line(&line);
                }
                self.network.send(Link { from, to }, Parcel::Extension(extension));
            }
        }
        let has_inputs = !inputs.is_empty();
        let now = self.now;
        let core = self.core_mut(from)?;
        inputs.into_iter().for_each(|input| core.step(now, input));
        Ok(has_inputs)
    }

    pub(crate) fn run_report_command(&mut self, command: &Command) -> Result<()> {
        match command {
            Command::Health(names) => names.iter().try_for_each(|name| self.print_health(name.0)),
            Command::RequestReports(name) => self.request_reports(name.0),
            Command::CorruptState(name) => {
                self.core_mut(name.0)?.set_state_corrupt(true);
                self.settle(name.0)
            }
            Command::Extensions => {
                let count = std::mem::take(&mut self.extensions_sent);
                self.print_line(&format!("{count} extensions sent"));
                Ok(())
            }
            other => Err(format!("{other:?} is not a report command").into()),
        }
    }

    fn request_reports(&mut self, id: NodeId) -> Result<()> {
        let now = self.now;
        let request = self.core_mut(id)?.request_reports(now);
        self.node(id)?.report_request = Some(request);
        self.step(id, Input::Timeout)
    }

    fn print_health(&mut self, id: NodeId) -> Result<()> {
        let request = self.node(id)?.report_request;
        let core = self.core(id)?;
        let health = request.map_or_else(|| core.health(), |it| Some(core.health_after(it)));
        let Some(health) = health else { return self.print_as(id, "has no health yet") };
        let tolerance = match health.tolerance {
            Tolerance::Failures(count) => format!("tolerates {count}"),
            other => format!("{other:?}").to_lowercase(),
        };
        let names = |holds: fn(&MemberHealth) -> bool| {
            let members = health.members.iter().filter(|member| holds(member));
            members.map(|member| member.id.to_string()).collect::<Vec<_>>().join(" ")
        };
        let mut line = format!(
            "{tolerance}  serving=[{}]  safe to stop=[{}]",
            names(|member| member.is_serving),
            names(|member| member.is_safe_to_stop),
        );
        for member in health.members.iter().filter(|member| !member.problems.is_empty()) {
            let problems: Vec<String> = member.problems.iter().map(Problem::to_string).collect();
            line = format!("{line}\n  {} {}", member.id, problems.join(", "));
        }
        self.print_as(id, &line)
    }

    pub(crate) fn core_mut(&mut self, id: NodeId) -> Result<&mut RaftCore> {
        self.node(id)?.core.as_mut().ok_or_else(|| format!("{id} is down").into())
    }
}
