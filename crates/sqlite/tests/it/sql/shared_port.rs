//! A `Db` whose peers connect to its HTTP port.

use kontiki::tls::Secret;
use kontiki_http::Peers;
use kontiki_sqlite::Db;
use kontiki_test_support::free_ports;

#[tokio::test]
async fn databases_replicate_over_http_ports_with_a_secret() {
    let dir = tempfile::tempdir().unwrap();
    let seeds: Vec<_> = free_ports(2).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let start = async |position: usize| {
        let secret = Secret::new("0123456789abcdef0123456789abcdef").unwrap();
        let peers = Peers::with_secret(secret).unwrap();
        let port = peers.listen(&seeds[position]).await.unwrap();
        let builder = Db::builder(dir.path().join(position.to_string()), &seeds[position], &seeds);
        let builder = builder.migrations(["CREATE TABLE notes (text TEXT)"]);
        let db: Db = builder.start_with(|node| node.streams(peers.streams())).await.unwrap();
        (db, port)
    };
    let ((first, _first_port), (second, _second_port)) =
        tokio::join!(Box::pin(start(0)), Box::pin(start(1)));
    first.execute("INSERT INTO notes VALUES ('shared')", ()).await.unwrap();
    let notes: Vec<(String,)> = second.query("SELECT text FROM notes", ()).await.unwrap();
    assert_eq!(notes, [("shared".to_owned(),)]);
}
