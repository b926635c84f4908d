//! Reads one metric from a server's `/metrics` endpoint.

use std::io;

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time,
};

use super::transport::locate;
use crate::{client::ClientArgs, failure::Failure};

/// Fetches the first series with this name from the server at `endpoint`.
pub(crate) async fn metric(
    endpoint: &str,
    name: &str,
    client: &ClientArgs,
) -> Result<f64, Failure> {
    let uri = locate(endpoint, &client.tls)?;
    let host = uri.host().unwrap_or_default();
    let speaks_tls = uri.scheme_str() == Some("https");
    let port = uri.port_u16().unwrap_or(if speaks_tls { 443 } else { 80 });
    let tls = if speaks_tls { Some(client.tls.load("http/1.1")?) } else { None };
    let read = async {
        let stream = TcpStream::connect((host.trim_matches(['[', ']']), port)).await?;
        if let Some(tls) = &tls {
            page(tls.connect(stream, &[host.to_owned()]).await?, host).await
        } else {
            page(stream, host).await
        }
    };
    let failed =
        |why: &str| Failure::new(format!("cannot read metric {name} from {endpoint}: {why}"));
    let text = time::timeout(client.command_timeout, read).await;
    let text = text.map_err(|_| failed("request timed out"))?;
    let text = text.map_err(|error| failed(&error.to_string()))?;
    value(&text, name).ok_or_else(|| failed("not found at /metrics"))
}

/// HTTP/1.0 avoids chunked encoding: the body ends when the connection closes.
async fn page(mut stream: impl AsyncRead + AsyncWrite + Unpin, host: &str) -> io::Result<String> {
    let request = format!("GET /metrics HTTP/1.0\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut text = Vec::new();
    stream.read_to_end(&mut text).await?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

fn value(text: &str, name: &str) -> Option<f64> {
    let mut values = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    values.next()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_matched_by_its_full_name() {
        let text = "HTTP/1.0 200 OK\r\n\r\n# HELP a b\na_max 7\na 1.5e+06\n";
        assert_eq!(value(text, "a"), Some(1_500_000.0));
        assert_eq!(value(text, "b"), None);
    }
}
