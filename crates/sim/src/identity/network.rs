//! Name resolution, delays and requests with responses.

use std::{cell::RefCell, rc::Rc, time::Duration};

use super::world::{Pid, World};

/// Sends the response to a request. Dropping it lets the caller time out.
pub(super) type Respond<T> = Box<dyn FnOnce(&mut World, Option<T>)>;

/// The time limit of handshakes, probes and discovery requests.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    pub(super) fn resolve(&self, name: &str) -> Option<usize> {
        let stale = self.stale_names.get(name).copied();
        stale.or_else(|| self.hosts.iter().position(|host| *host.address == *name))
    }

    pub(super) fn is_connected(&self, one: usize, other: usize) -> bool {
        one == other || !(self.hosts[one].is_cut_off || self.hosts[other].is_cut_off)
    }

    pub(super) fn delay(&mut self) -> Duration {
        self.draws.millis(if self.is_slow { 1..=900 } else { 1..=10 })
    }

    /// Runs `serve` in the process that `name` leads to, and then `then` in the caller, with `None`
    /// after a failure. A request may arrive long after its caller has given up.
    pub(super) fn call<T: 'static>(
        &mut self,
        caller: Pid,
        name: &str,
        timeout: Duration,
        serve: impl FnOnce(&mut Self, Pid, Respond<T>) + 'static,
        then: impl FnOnce(&mut Self, Option<T>) + 'static,
    ) {
        let then = Rc::new(RefCell::new(Some(then)));
        let finish = move |world: &mut Self, result| {
            let then = then.borrow_mut().take();
            if let Some(then) = then {
                then(world, result);
            }
        };
        let on_timeout = finish.clone();
        self.after_in(caller, timeout, move |world| on_timeout(world, None));
        let respond: Respond<T> = Box::new(move |world, result| {
            let delay = world.delay();
            world.after_in(caller, delay, move |world| finish(world, result));
        });
        let Some(target) = self.resolve(name) else { return respond(self, None) };
        let is_stuck = self.is_slow && self.draws.percent(10);
        let delay = if is_stuck { self.draws.millis(2_000..=12_000) } else { self.delay() };
        if is_stuck {
            self.delayed_until = self.delayed_until.max(self.now + delay);
        }
        // A connection reaches only the process that has accepted it.
        let Some(server) = self.pid(target) else { return respond(self, None) };
        self.after(delay, move |world| {
            if !world.is_connected(caller.host, target) {
                return;
            }
            if world.pid(target) == Some(server) {
                serve(world, server, respond);
            } else {
                respond(world, None);
            }
        });
    }

    /// Sends a request to all `names` at once, and passes the results to `then` in their order.
    pub(super) fn call_all<T: 'static>(
        &mut self,
        caller: Pid,
        names: &[String],
        serve: impl Fn(&Self, Pid) -> Option<T> + Clone + 'static,
        then: impl FnOnce(&mut Self, Vec<Option<T>>) + 'static,
    ) {
        if names.is_empty() {
            return then(self, Vec::new());
        }
        let count = names.len();
        let state = Rc::new(RefCell::new((Vec::new(), Some(then))));
        for (position, name) in names.iter().enumerate() {
            let serve = serve.clone();
            let state = Rc::clone(&state);
            let serve = move |world: &mut Self, server, respond: Respond<T>| {
                let response = serve(world, server);
                respond(world, response);
            };
            self.call(caller, name, TIMEOUT, serve, move |world, result| {
                let (results, then) = &mut *state.borrow_mut();
                results.push((position, result));
                if let Some(then) = then.take_if(|_| results.len() == count) {
                    results.sort_by_key(|(position, _)| *position);
                    then(world, results.drain(..).map(|(_, result)| result).collect());
                }
            });
        }
    }
}
