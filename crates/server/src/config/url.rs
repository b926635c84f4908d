//! The parts of a URL in a flag, a member record or a header.

use http::uri::Authority;

/// A URL, or an address without a scheme.
///
/// Each part is a slice of the text. Nothing is normalized, because member and cluster IDs derive
/// from the text of peer URLs.
#[derive(Clone, Copy, Debug)]
pub struct Url<'a> {
    scheme: Option<&'a str>,
    location: &'a str,
    host: Option<&'a str>,
    port: Option<u16>,
}

impl<'a> Url<'a> {
    /// Parses `text`, without surrounding whitespace. An invalid URL has no [host](Self::host).
    #[must_use]
    pub fn parse(text: &'a str) -> Self {
        // The path of a socket is no valid URI, so `http` gets only what follows the scheme.
        let (scheme, location) = match text.trim().split_once("://") {
            Some((scheme, location)) => (Some(scheme), location),
            None => (None, text.trim()),
        };
        let mut url = Self { scheme, location, host: None, port: None };
        if url.socket_path().is_none()
            && let Some((host, port)) = parse_authority(url.authority())
        {
            url.host = Some(host);
            url.port = port;
        }
        url
    }

    /// Returns the scheme as it is written.
    #[must_use]
    pub const fn scheme(self) -> Option<&'a str> {
        self.scheme
    }

    /// Whether the scheme requires TLS.
    #[must_use]
    pub fn is_tls(self) -> bool {
        matches!(self.scheme, Some("https" | "unixs"))
    }

    /// Returns the path of a `unix` or `unixs` URL.
    #[must_use]
    pub fn socket_path(self) -> Option<&'a str> {
        matches!(self.scheme, Some("unix" | "unixs")).then_some(self.location)
    }

    /// Returns everything after the scheme, except for a trailing slash. It may be invalid.
    #[must_use]
    pub fn authority(self) -> &'a str {
        self.location.strip_suffix('/').unwrap_or(self.location)
    }

    /// Returns the host, if nothing but a port follows it. An IPv6 address keeps its brackets.
    #[must_use]
    pub const fn host(self) -> Option<&'a str> {
        self.host
    }

    /// Like [`host`](Self::host), without brackets.
    #[must_use]
    pub fn bare_host(self) -> Option<&'a str> {
        self.host.map(|host| host.trim_matches(['[', ']']))
    }

    /// Returns the port, if the URL has one.
    #[must_use]
    pub const fn port(self) -> Option<u16> {
        self.port
    }

    /// Whether the scheme is `http` or `https`.
    pub(crate) fn is_http(self) -> bool {
        matches!(self.scheme, Some("http" | "https"))
    }

    /// Returns the `host:port` of an HTTP URL. The error follows the URL in a message.
    pub(crate) fn tcp_address(self) -> Result<&'a str, &'static str> {
        let authority = self.authority();
        if self.scheme.is_none() {
            Err("is missing the http:// or https:// scheme")
        } else if self.socket_path().is_some() {
            Err("is a Unix socket, which is supported only for clients")
        } else if !self.is_http() {
            Err("must begin with http:// or https://")
        } else if authority.contains(['/', '?', '#', '@']) {
            Err("must not contain a path, query, fragment or credentials")
        } else if authority.contains(',') {
            Err("must not contain a comma")
        } else if self.port.is_none() {
            Err("must include a host and a port")
        } else {
            Ok(authority)
        }
    }
}

/// Returns the host and the port, unless `text` contains anything else.
fn parse_authority(text: &str) -> Option<(&str, Option<u16>)> {
    // `http` rejects non-ASCII names, and IPv6 addresses without brackets, but both can be resolved.
    // Masking their bytes preserves all offsets.
    let host_end = text.rfind(':').filter(|_| !text.starts_with('[')).unwrap_or(0);
    let mask = |(at, byte): (usize, u8)| {
        if !byte.is_ascii() || (byte == b':' && at < host_end) { b'_' } else { byte }
    };
    let parsed =
        Authority::try_from(text.bytes().enumerate().map(mask).collect::<Vec<_>>()).ok()?;
    let (host, rest) = text.split_at_checked(parsed.host().len())?;
    let port = parsed.port_u16().filter(|_| rest.starts_with(':'));
    let is_valid = !host.is_empty() && !text.contains('@') && (rest.is_empty() || port.is_some());
    is_valid.then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_keeps_its_exact_text() {
        for (host, port) in [
            ("Node_1.Example.", "02380"),
            ("10.0.0.1", "80"),
            ("[::FFFF:10.0.0.1]", "0"),
            ("[fe80::1%25eth0]", "1"),
            ("[fe80::1%eth0]", "1"),
            ("::1", "2380"),
            ("2001:db8:0:0:0:0:0:1", "2380"),
            ("büro", "2380"),
        ] {
            let text = format!(" https://{host}:{port}/\n");
            let url = Url::parse(&text);
            assert_eq!(url.tcp_address(), Ok(&*format!("{host}:{port}")));
            assert_eq!((url.host(), url.port()), (Some(host), port.parse().ok()));
        }
    }

    #[test]
    fn a_host_is_followed_by_nothing_but_a_port() {
        assert_eq!(Url::parse("[::1]").bare_host(), Some("::1"));
        for authority in [
            "", ":1", "h:x", "h:65536", "h:1/x", "h?", "u@h", "u:p@h:1", "a b:1", "[::1",
            "[::1]x:1",
        ] {
            assert_eq!(Url::parse(authority).host(), None, "{authority}");
            assert!(Url::parse(&format!("http://{authority}")).tcp_address().is_err());
        }
    }

    #[test]
    fn a_socket_may_have_any_path() {
        for path in ["/run/my etcd/@1?", "localhost:2379", "./s"] {
            let text = format!("unixs://{path}");
            let url = Url::parse(&text);
            assert_eq!((url.socket_path(), url.host(), url.is_tls()), (Some(path), None, true));
        }
    }
}
