//! A gRPC client that sends any message to any path, and never retries.

use std::fmt::Display;

use prost::Message;
use tonic::{
    IntoStreamingRequest, Request, Status, Streaming,
    client::Grpc,
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

/// A plaintext connection to one server, and the metadata of its requests.
#[derive(Clone, Debug)]
pub struct Connection {
    channel: Channel,
    metadata: MetadataMap,
}

impl Connection {
    /// Connects to a server that is listening.
    pub async fn open(address: impl Display) -> Self {
        let channel = endpoint(address).connect().await.expect("the server listens");
        Self { channel, metadata: MetadataMap::new() }
    }

    /// Connects at the first request.
    pub fn lazy(address: impl Display) -> Self {
        Self { channel: endpoint(address).connect_lazy(), metadata: MetadataMap::new() }
    }

    /// Returns the channel, for another client on the same connection.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns a client on the same connection that also sends these headers.
    #[must_use]
    pub fn with_metadata(&self, headers: &[(&'static str, &str)]) -> Self {
        let mut connection = self.clone();
        for &(key, value) in headers {
            connection.metadata.insert(key, value.parse().unwrap());
        }
        connection
    }

    /// Calls a method with one request and one response.
    pub async fn unary<R: Message + Default + 'static>(
        &self,
        path: &str,
        message: impl Message + 'static,
    ) -> Result<R, Status> {
        let mut request = Request::new(message);
        let mut grpc = self.prepare(request.metadata_mut()).await?;
        Ok(grpc.unary(request, path.parse().unwrap(), ProstCodec::default()).await?.into_inner())
    }

    /// Calls a method with one request and a stream of responses.
    pub async fn server_streaming<R: Message + Default + 'static>(
        &self,
        path: &str,
        message: impl Message + 'static,
    ) -> Result<Streaming<R>, Status> {
        let mut request = Request::new(message);
        let mut grpc = self.prepare(request.metadata_mut()).await?;
        let response = grpc.server_streaming(request, path.parse().unwrap(), ProstCodec::default());
        Ok(response.await?.into_inner())
    }

    /// Calls a method with streams in both directions.
    pub async fn streaming<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        path: &str,
        messages: impl IntoStreamingRequest<Message = Q>,
    ) -> Result<Streaming<R>, Status> {
        let mut request = messages.into_streaming_request();
        let mut grpc = self.prepare(request.metadata_mut()).await?;
        let response = grpc.streaming(request, path.parse().unwrap(), ProstCodec::default());
        Ok(response.await?.into_inner())
    }

    /// Sets a request's metadata, and waits until the channel accepts a request.
    async fn prepare(&self, metadata: &mut MetadataMap) -> Result<Grpc<Channel>, Status> {
        metadata.clone_from(&self.metadata);
        let mut grpc = Grpc::new(self.channel()).max_decoding_message_size(usize::MAX);
        grpc.ready().await.map_err(|error| Status::unknown(error.to_string()))?;
        Ok(grpc)
    }
}

fn endpoint(address: impl Display) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).unwrap()
}
