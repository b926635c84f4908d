//! Connects to the endpoints of `admin`, and finds out which member each one is.

use std::{
    collections::BTreeSet,
    error::Error,
    fs,
    io::{self, Write as _},
    path::PathBuf,
    time::Duration,
};

use clap::Args;
use futures_util::future::join_all;
use kontiki::remote::{Admin, Client};
use kontiki_http::{
    BuildError, Http,
    operator::{NodeClient, NodeReport, RequestError},
};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::{
    client::TlsArgs,
    duration,
    failure::{Failure, with_causes},
    output::visible,
    text_file,
};

const PING_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
#[command(next_help_heading = "Connection options")]
pub(super) struct NodesArgs {
    /// Comma-separated URLs at which the nodes serve `admin_router`
    #[arg(long = "endpoints", global = true, value_name = "URL", value_delimiter = ',')]
    #[arg(env = "KONTIKI_ADMIN_ENDPOINTS", hide_env_values = true)]
    urls: Vec<String>,

    /// Bearer token of `admin_router`; other users can see a flag, so prefer the variable
    #[arg(long, global = true, env = "KONTIKI_ADMIN_TOKEN", hide_env_values = true)]
    token: Option<String>,

    /// File that contains the token; overrides --token
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,

    /// Send the token over plaintext HTTP beyond loopback, where anyone on the path can read it
    #[arg(long, global = true)]
    trust_network: bool,

    /// Time limit for a response; a backup, export, comparison or repair may take as long as its node
    /// keeps responding
    #[arg(long, global = true, value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = duration::parse)]
    command_timeout: Duration,

    #[command(flatten)]
    tls: TlsArgs,
}

impl NodesArgs {
    fn token(&self) -> Result<Option<String>, Failure> {
        let Some(path) = &self.token_file else {
            return Ok(self.token.clone().filter(|token| !token.is_empty()));
        };
        let bytes = fs::read(path).map_err(|error| error.to_string());
        bytes.and_then(|bytes| text_file::decode(&bytes)).map(Some).map_err(|cause| {
            Failure::usage(format!("cannot read the token from {}: {cause}", path.display()))
        })
    }
}

pub(super) struct Nodes {
    /// Retries on any node.
    pub(super) cluster: Client<Admin, Http>,
    each: Vec<NodeClient>,
    timeout: Duration,
}

/// The response of each endpoint, in their order.
#[derive(Debug, Serialize)]
pub(super) struct Survey {
    pub(super) endpoints: Vec<Endpoint>,
}

#[derive(Debug, Serialize)]
pub(super) struct Endpoint {
    pub(super) url: String,
    pub(super) status: Option<NodeReport>,
    /// Why it has no status.
    pub(super) error: Option<String>,
}

impl Nodes {
    pub(super) fn new(args: &NodesArgs) -> Result<Self, Failure> {
        let scheme = if args.tls.is_given() { "https" } else { "http" };
        let urls = args.urls.iter().map(|url| url.trim()).filter(|url| !url.is_empty());
        let mut builder = kontiki_http::connect(urls.map(|url| match url.contains("://") {
            true => url.to_owned(),
            false => format!("{scheme}://{url}"),
        }));
        if let Some(token) = args.token()? {
            builder = builder.bearer(token);
        }
        if args.tls.is_given() {
            builder = builder.tls(args.tls.load("http/1.1")?);
        }
        if args.trust_network {
            builder = builder.trust_network();
        }
        let each = builder.clone().nodes().map_err(|error| invalid_flags(&error))?;
        let cluster = builder.build().map_err(|error| invalid_flags(&error))?;
        let timeout = args.command_timeout;
        Ok(Self { cluster: cluster.with_timeout(timeout), each, timeout })
    }

    /// Requests every node's status. Fails if none responds.
    pub(super) async fn survey(&self) -> Result<Survey, Failure> {
        let survey = self.ask_all().await;
        if survey.reports().next().is_none() {
            return Err(failure("get the status of any node", survey.errors()));
        }
        Ok(survey)
    }

    /// Fails if the endpoints belong to several clusters, because a command could then reach the wrong one.
    /// A node without a status may still handle the command.
    pub(super) async fn survey_one_cluster(&self) -> Result<Survey, Failure> {
        let survey = self.ask_all().await;
        survey.check_one_cluster()?;
        Ok(survey)
    }

    async fn ask_all(&self) -> Survey {
        let endpoints = self.each.iter().map(async |node| {
            let result = match timeout(self.timeout, node.status()).await {
                Ok(result) => result.map_err(|error| describe(&error)),
                Err(_) => Err(self.silence()),
            };
            let error = result.as_ref().err().cloned();
            Endpoint { url: node.url().to_owned(), status: result.ok(), error }
        });
        Survey { endpoints: join_all(endpoints).await }
    }

    /// Sends a long request to one node after another, until one has served it.
    pub(super) async fn on_any<T>(
        &self,
        operation: &str,
        request: impl AsyncFn(&NodeClient) -> Result<T, RequestError>,
    ) -> Result<T, Failure> {
        self.on_first(operation, &self.survey_one_cluster().await?, |_| None, request).await
    }

    /// Like [`on_any`](Self::on_any), for a request that saves the node's data. A copy that is known to
    /// differ is used only if the operator has named no other node.
    pub(super) async fn on_sound_copy<T>(
        &self,
        operation: &str,
        request: impl AsyncFn(&NodeClient) -> Result<T, RequestError>,
    ) -> Result<T, Failure> {
        let survey = self.survey_one_cluster().await?;
        if let [only] = &survey.endpoints[..] {
            if let Some(doubt) = survey.doubt(only) {
                writeln!(io::stderr(), "Warning: {}: {doubt}", only.url)?;
            }
            return self.on_first(operation, &survey, |_| None, request).await;
        }
        let refusal = |endpoint: &Endpoint| {
            Some(format!("{}; to use it anyway, list only its URL", survey.doubt(endpoint)?))
        };
        self.on_first(operation, &survey, refusal, request).await
    }

    async fn on_first<T>(
        &self,
        operation: &str,
        survey: &Survey,
        refusal: impl Fn(&Endpoint) -> Option<String>,
        request: impl AsyncFn(&NodeClient) -> Result<T, RequestError>,
    ) -> Result<T, Failure> {
        // A node without a leader would fail only after a timeout.
        let mut candidates = Vec::from_iter(self.each.iter().zip(&survey.endpoints));
        candidates.sort_by_key(|(_, endpoint)| {
            endpoint.status.as_ref().is_none_or(|report| report.leader.is_none())
        });
        let mut causes = Vec::new();
        for (node, endpoint) in candidates {
            let result = match refusal(endpoint) {
                Some(cause) => Err(cause),
                None => self.while_responding(node, request(node)).await,
            };
            match result {
                Ok(response) => return Ok(response),
                Err(cause) => causes.push(format!("{}: {cause}", node.url())),
            }
        }
        Err(failure(operation, causes))
    }

    /// Sends a long request to the node of `member`.
    pub(super) async fn on_member<T>(
        &self,
        operation: &str,
        member: u64,
        request: impl AsyncFnOnce(&NodeClient, &NodeReport) -> Result<T, RequestError>,
    ) -> Result<T, Failure> {
        let survey = self.survey_one_cluster().await?;
        let found = self.each.iter().zip(&survey.endpoints).find_map(|(node, endpoint)| {
            Some((node, endpoint.status.as_ref().filter(|report| report.id == member)?))
        });
        let Some((node, report)) = found else {
            let cause = format!("no endpoint responds as n{member}; add its URL to --endpoints");
            return Err(failure(operation, [cause].into_iter().chain(survey.errors())));
        };
        let response = self.while_responding(node, request(node, report)).await;
        response.map_err(|cause| failure(operation, [format!("{}: {cause}", node.url())]))
    }

    /// The duration of `request` depends on the size of the data, so only the node's silence ends it.
    async fn while_responding<T>(
        &self,
        node: &NodeClient,
        request: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, String> {
        let silent = async {
            // A node that drains its connections refuses new ones, and may still finish the request.
            while timeout(self.timeout, node.ping()).await.is_ok() {
                sleep(PING_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            response = request => response.map_err(|error| describe(&error)),
            () = silent => Err(self.silence()),
        }
    }

    fn silence(&self) -> String {
        format!("no response within {:?} (--command-timeout)", self.timeout)
    }
}

impl Survey {
    pub(super) fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.endpoints.iter().filter_map(|endpoint| endpoint.status.as_ref())
    }

    pub(super) fn errors(&self) -> impl Iterator<Item = String> {
        let failed = |endpoint: &Endpoint| {
            endpoint.error.as_ref().map(|error| format!("{}: {error}", endpoint.url))
        };
        self.endpoints.iter().filter_map(failed)
    }

    /// Returns why the data at `endpoint` may be wrong.
    fn doubt(&self, endpoint: &Endpoint) -> Option<&'static str> {
        let mut differences = self.reports().flat_map(|report| &report.differences);
        match &endpoint.status {
            Some(own) => differences
                .any(|found| found.member == own.id)
                .then_some("its copy differs from that of another member"),
            None => differences.next().map(|_| "it has no status, and a copy is known to differ"),
        }
    }

    /// Whether `member` is known to have no vote.
    pub(super) fn is_learner(&self, member: u64) -> bool {
        let mut views = self.reports().filter_map(|report| report.member(member)).peekable();
        views.peek().is_some() && views.all(|view| !view.is_voter)
    }

    pub(super) fn clusters(&self) -> BTreeSet<&str> {
        self.reports().map(|report| report.cluster.as_str()).collect()
    }

    pub(super) fn check_one_cluster(&self) -> Result<(), Failure> {
        if self.clusters().len() <= 1 {
            return Ok(());
        }
        let places = self.endpoints.iter().filter_map(|endpoint| {
            let report = endpoint.status.as_ref()?;
            Some(format!("{} is n{} of cluster {}", endpoint.url, report.id, report.cluster))
        });
        let advice = "stop the nodes of the old cluster, or omit them from --endpoints".to_owned();
        Err(failure("use the endpoints of several clusters", places.chain([advice])))
    }
}

/// Puts each cause on its own line. They may contain any text of a node.
pub(super) fn failure(operation: &str, causes: impl IntoIterator<Item = String>) -> Failure {
    let lines: Vec<String> = causes.into_iter().map(|cause| visible(&cause)).collect();
    Failure::new(format!("cannot {operation}: {}", lines.join("\n       ")))
}

pub(super) fn describe(error: &RequestError) -> String {
    match error {
        RequestError::Unauthorized(reason) => {
            format!("{reason}; set KONTIKI_ADMIN_TOKEN or --token-file")
        }
        // The innermost cause says it all, such as "Connection refused".
        RequestError::Connection(cause) => {
            let first: &dyn Error = &**cause;
            let causes = std::iter::successors(Some(first), |&cause| cause.source());
            format!("{error}: {}", causes.last().unwrap_or(first))
        }
        _ => error.to_string(),
    }
}

/// The library's messages name its methods.
fn invalid_flags(error: &BuildError) -> Failure {
    Failure::usage(match error {
        BuildError::NoUrls => {
            "no endpoints; set --endpoints or KONTIKI_ADMIN_ENDPOINTS to the URLs of the nodes"
                .to_owned()
        }
        _ => with_causes(error).replace("call `trust_network`", "pass --trust-network"),
    })
}

#[cfg(test)]
mod tests {
    use kontiki_http::operator::DifferenceReport;

    use super::*;

    #[test]
    fn a_copy_is_in_doubt_if_any_node_knows_that_it_differs() {
        let endpoint = |id: Option<u64>| {
            let mut report = NodeReport::default();
            report.id = id.unwrap_or_default();
            Endpoint { url: String::new(), status: id.map(|_| report), error: None }
        };
        let mut survey = Survey { endpoints: [Some(1), Some(2), None].map(endpoint).into() };
        let doubts = |survey: &Survey| {
            Vec::from_iter(survey.endpoints.iter().map(|it| survey.doubt(it).is_some()))
        };
        assert_eq!(doubts(&survey), [false; 3]);

        let mut difference = DifferenceReport::default();
        difference.member = 1;
        survey.endpoints[1].status.as_mut().unwrap().differences.push(difference);
        assert_eq!(doubts(&survey), [true, false, true]);
    }
}
