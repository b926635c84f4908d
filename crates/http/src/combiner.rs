//! Sends the calls that start at the same time in one request.
//!
//! A call never waits for a timer or for another call's response. If a server or a proxy does not pass such
//! a request, or buffers its response, calls are sent alone for a while.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Poll, ready},
    time::Duration,
};

use axum::{
    BoxError,
    body::Bytes,
    http::{StatusCode, header},
};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use kontiki::with_causes;
use tokio::{
    sync::{
        mpsc::{self, error::TrySendError},
        oneshot,
    },
    task::yield_now,
    time::{Instant, timeout},
};

use crate::{
    Http,
    client::{Misdirected, RESPONSE_BYTES_MAX, receive},
    frames::{self, CALLS, CALLS_MAX, Frame, TooLarge},
    limits::has_media_type,
};

/// With fewer calls in flight, a group would have too few members to pay off.
const IN_FLIGHT_MIN: usize = 8;

/// A full group stays below 1 MB, which is a common limit of proxies.
const CALL_BYTES_MAX: usize = 4 << 10;

const PAUSE: Duration = Duration::from_secs(60);

/// How long the end of a body may follow its last response.
const END_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Combiner {
    /// Each call in flight holds a clone.
    calls: Arc<()>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The latest groups, each of which is closed just before it is sent. Commands have their own, so that
    /// they never follow a large answer, or wait with a query in a proxy's buffer.
    commands: Option<mpsc::Sender<Call>>,
    queries: Option<mpsc::Sender<Call>>,
    paused_until: Option<Instant>,
}

struct Call {
    body: Vec<u8>,
    reply: oneshot::Sender<Delivery>,
}

/// What has become of a call.
pub(crate) enum Delivery {
    /// No server has run it, so the caller must send this body itself.
    Alone(Vec<u8>),
    Responded(Bytes),
    /// The response exceeds [`RESPONSE_BYTES_MAX`].
    TooLarge,
    /// Its outcome is unknown.
    Failed(String),
}

impl Combiner {
    /// Counts a call as in flight until the result is dropped.
    pub(crate) fn enter(&self) -> Arc<()> {
        Arc::clone(&self.calls)
    }

    pub(crate) async fn submit(&self, http: &Http, body: Vec<u8>, is_query: bool) -> Delivery {
        if Arc::strong_count(&self.calls) <= IN_FLIGHT_MIN || CALL_BYTES_MAX < body.len() {
            return Delivery::Alone(body);
        }
        let (reply, delivery) = oneshot::channel();
        self.enqueue(http, Call { body, reply }, is_query);
        delivery.await.unwrap_or_else(|_| Delivery::Failed("its runtime has ended".to_owned()))
    }

    fn enqueue(&self, http: &Http, call: Call, is_query: bool) {
        let mut state = self.state();
        if state.paused_until.is_some_and(|until| Instant::now() < until) {
            return call.send_alone();
        }
        let latest = if is_query { &mut state.queries } else { &mut state.commands };
        let rejected = match latest {
            Some(group) => group.try_send(call).err().map(TrySendError::into_inner),
            None => Some(call),
        };
        if let Some(first) = rejected {
            let (group, others) = mpsc::channel(CALLS_MAX - 1);
            *latest = Some(group);
            drop(state);
            tokio::spawn(send_group(http.clone(), first, others));
        }
    }

    fn pause(&self) {
        self.state().paused_until = Some(Instant::now() + PAUSE);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Call {
    fn send_alone(self) {
        drop(self.reply.send(Delivery::Alone(self.body))); // the caller may have left
    }
}

/// The calls of a request by their numbers. Each is taken once it has its delivery.
struct Group(Vec<Option<Call>>);

async fn send_group(http: Http, first: Call, mut others: mpsc::Receiver<Call>) {
    // The other tasks that are ready add their calls meanwhile.
    yield_now().await;
    others.close();
    let mut calls = vec![first];
    while 0 < others.recv_many(&mut calls, CALLS_MAX).await {}
    calls.retain(|call| !call.reply.is_closed());
    if calls.len() < 2 {
        return calls.into_iter().for_each(Call::send_alone);
    }
    let mut body = Vec::new();
    for (number, call) in calls.iter().enumerate() {
        frames::write(&mut body, number, &call.body);
    }
    let mut group = Group(calls.into_iter().map(Some).collect());
    let result = group.exchange(&http, body).await;
    for call in group.0.into_iter().flatten() {
        match &result {
            Ok(()) => call.send_alone(),
            Err(error) => drop(call.reply.send(Delivery::Failed(with_causes(&**error)))),
        }
    }
}

impl Group {
    /// After `Ok`, no server has run the remaining calls.
    async fn exchange(&mut self, http: &Http, body: Vec<u8>) -> Result<(), BoxError> {
        let response = match self.while_awaited(http.send_calls(body)).await? {
            Err(error) if error.is_connect() => return Ok(()),
            response => response.inspect_err(|_| http.combiner().pause())?,
        };
        let status = response.status();
        let is_accepted = status == StatusCode::OK && has_media_type(response.headers(), CALLS);
        // Only a proxy that has waited for the slowest call knows the length.
        if !is_accepted || response.headers().contains_key(header::CONTENT_LENGTH) {
            http.combiner().pause();
        }
        match status {
            _ if is_accepted => self.deliver(response.into_body()).await,
            StatusCode::OK => Err("the response is not a Kontiki message".into()),
            // A server refuses such a request only before it runs any call.
            _ => match self.while_awaited(receive(response, false)).await? {
                Err(error) if !error.is::<Misdirected>() => Err(error),
                _ => Ok(()),
            },
        }
    }

    async fn deliver(&mut self, mut body: Incoming) -> Result<(), BoxError> {
        let mut reader = frames::Reader::new(RESPONSE_BYTES_MAX);
        let mut missing = self.0.iter().flatten().count();
        while 0 < missing {
            let piece =
                self.while_awaited(body.frame()).await?.ok_or("the response is incomplete")?;
            let piece = piece?.into_data().unwrap_or_default();
            let mut piece = &piece[..];
            while let Some(Frame { number, message }) =
                reader.next(&mut piece).inspect_err(|TooLarge(number)| {
                    self.reply(*number, Delivery::TooLarge);
                })?
            {
                missing -= usize::from(self.reply(number, Delivery::Responded(message)));
            }
        }
        // Otherwise, the connection would not be reused.
        drop(timeout(END_TIMEOUT, body.frame()).await);
        Ok(())
    }

    /// Returns whether this is the first delivery of an existing call.
    fn reply(&mut self, number: usize, delivery: Delivery) -> bool {
        let call = self.0.get_mut(number).and_then(Option::take);
        call.map(|call| drop(call.reply.send(delivery))).is_some()
    }

    /// Fails once all callers have left. The connection then closes, which interrupts their queries.
    async fn while_awaited<T>(&mut self, work: impl Future<Output = T>) -> Result<T, BoxError> {
        let abandoned = poll_fn(|context| {
            for call in self.0.iter_mut().flatten() {
                ready!(call.reply.poll_closed(context));
            }
            Poll::Ready(())
        });
        tokio::select! {
            biased;
            output = work => Ok(output),
            () = abandoned => Err("all callers have left".into()),
        }
    }
}
