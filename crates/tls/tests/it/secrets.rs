//! Handshakes with a shared secret.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::{fs, future::poll_fn, io};

use kontiki_tls::{Secret, SecretError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

const ONE: &str = "0123456789abcdef0123456789abcdef";
const OTHER: &str = "0123456789abcdef0123456789abcde0";
const PAYLOAD: &[u8] = b"a command in the clear";

fn secret(text: &str) -> Secret {
    Secret::new(text).unwrap()
}

fn no_reconnect() -> impl Future<Output = io::Result<DuplexStream>> {
    poll_fn(|_| panic!("the client has fallen back to plaintext"))
}

/// Sends a request and its echo. Returns the errors of the client and the server.
async fn exchange(client: &Secret, server: &Secret) -> [Option<String>; 2] {
    let (near, far) = duplex(4096);
    let request = async {
        let mut stream = client.connect(near, no_reconnect()).await?;
        stream.write_all(PAYLOAD).await?;
        stream.flush().await?;
        stream.read_exact(&mut [0; PAYLOAD.len()]).await.map(drop)
    };
    let respond = async {
        let mut stream = server.accept(far).await?;
        let mut received = [0; PAYLOAD.len()];
        stream.read_exact(&mut received).await?;
        assert_eq!(received, PAYLOAD);
        stream.write_all(&received).await?;
        stream.flush().await
    };
    let results: [io::Result<()>; 2] = tokio::join!(request, respond).into();
    results.map(|result| result.err().map(|error| error.to_string()))
}

#[tokio::test]
async fn each_step_of_a_rotation_connects_to_its_neighbors_only() {
    let (old, new) = (secret(ONE), secret(OTHER));
    let steps = [old.clone(), old.clone().also_accept(&new), new.clone().also_accept(&old), new];
    for (at, client) in steps.iter().enumerate() {
        for (other, server) in steps.iter().enumerate() {
            let errors = exchange(client, server).await;
            let is_wrong = |error: &Option<String>| {
                error.as_ref().is_some_and(|error| error.starts_with("wrong secret"))
            };
            if at.abs_diff(other) <= 1 {
                assert_eq!(errors, [None, None], "{at} to {other}");
            } else {
                assert!(errors.iter().all(is_wrong), "{at} to {other}: {errors:?}");
            }
        }
    }
}

#[tokio::test]
async fn a_wrong_secret_never_falls_back_to_plaintext() {
    let errors = exchange(&secret(ONE).allow_plain_text(), &secret(OTHER).allow_plain_text()).await;
    assert!(errors.iter().all(Option::is_some), "{errors:?}");
}

#[tokio::test]
async fn plaintext_is_accepted_only_if_it_is_allowed() {
    for is_allowed in [false, true] {
        let server = if is_allowed { secret(ONE).allow_plain_text() } else { secret(ONE) };
        // One byte at a time, and the first could start a TLS record.
        let (mut near, far) = duplex(1);
        let sent = b"\x16\0\0\0plaintext";
        let send = async move { near.write_all(sent).await };
        let receive = async {
            let mut received = Vec::new();
            server.accept(far).await?.read_to_end(&mut received).await?;
            io::Result::Ok(received)
        };
        let (_, received) = tokio::join!(send, receive);
        assert_eq!(received.ok(), is_allowed.then(|| sent.to_vec()));
    }
}

#[tokio::test]
async fn the_payload_is_encrypted() {
    let (near, tapped) = duplex(4096);
    let (mut tap, far) = duplex(4096);
    let mut seen = Vec::new();
    let secret = secret(ONE);
    let (mut from_client, mut to_client) = tokio::io::split(tapped);
    let (mut from_server, mut to_server) = tokio::io::split(&mut tap);
    let forward = async {
        loop {
            let start = seen.len();
            from_client.read_buf(&mut seen).await.unwrap();
            to_server.write_all(&seen[start..]).await.unwrap();
        }
    };
    let talk = async {
        let (client, server) =
            tokio::join!(secret.connect(near, no_reconnect()), secret.accept(far));
        let (mut client, mut server) = (client.unwrap(), server.unwrap());
        client.write_all(PAYLOAD).await.unwrap();
        client.flush().await.unwrap();
        server.read_exact(&mut [0; PAYLOAD.len()]).await.unwrap();
    };
    tokio::select! {
        () = talk => {}
        () = forward => {}
        _ = tokio::io::copy(&mut from_server, &mut to_client) => panic!("the server has closed"),
    }
    assert!(!seen.windows(PAYLOAD.len()).any(|bytes| bytes == PAYLOAD));
}

#[tokio::test]
async fn a_file_yields_the_same_key_however_it_was_saved() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let (start, end) = ONE.split_at(20);
    for text in [format!("{ONE}\n"), format!("\u{feff}{ONE}\r\n"), format!(" {start}\r\n{end}\n\n")]
    {
        fs::write(&file, &text).unwrap();
        let loaded = Secret::from_file(&file).unwrap();
        assert_eq!(exchange(&loaded, &secret(ONE)).await, [None, None], "{text:?}");
    }
}

#[test]
fn unusable_secrets_are_rejected() {
    for weak in ["", &format!("{}\n", &ONE[1..]), &"abc".repeat(30)] {
        assert!(matches!(Secret::new(weak), Err(SecretError::Weak)), "{weak}");
    }
    let utf16: Vec<u8> = ONE.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for binary in [utf16, (200..=255).collect()] {
        assert!(matches!(Secret::new(binary), Err(SecretError::NotText)));
    }
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("large"), ONE.repeat(3_000)).unwrap();
    for name in ["missing", "large", ""] {
        assert!(matches!(Secret::from_file(dir.path().join(name)), Err(SecretError::Read { .. })));
    }
}

#[test]
fn formatting_reveals_nothing() {
    assert_eq!(format!("{:?}", secret(ONE)), format!("{:?}", secret(OTHER)));
}
