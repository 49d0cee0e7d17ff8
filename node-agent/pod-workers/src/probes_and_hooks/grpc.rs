//! The client of gRPC's health checking protocol. Its two messages have one field each, so they are encoded by hand:
//! `service` in the request, and `status` in the response.

use copepod_transport::grpc::{connect, dial_tcp};
use k8s_openapi::api::core::v1::GRPCAction;

/// Checks the health of a service at the pod's address.
pub async fn health(grpc: &GRPCAction, host: &str) -> Result<(), String> {
    let port = u16::try_from(grpc.port).map_err(|_| format!("invalid port {}", grpc.port))?;
    let shown = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let address = format!("{shown}:{port}");
    let endpoint =
        tonic::transport::Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())?;
    let channel = connect(endpoint, move || dial_tcp(address.clone())).await;
    let channel = channel.map_err(|error| format!("dial tcp {host}:{port}: {error}"))?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(|error| error.to_string())?;
    let path = tonic::codegen::http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let service = grpc.service.clone().unwrap_or_default();
    let asked = client.unary(tonic::Request::new(service), path, health_codec::HealthCodec).await;
    match asked {
        Ok(answer) if answer.get_ref() == &health_codec::SERVING => Ok(()),
        Ok(answer) => Err(format!("service unhealthy (responded with status {})", answer.get_ref())),
        Err(status) => Err(format!("{}: {}", status.code(), status.message())),
    }
}

mod health_codec {
    //! `HealthCheckRequest { string service = 1 }` and `HealthCheckResponse { ServingStatus status = 1 }`.

    use bytes::{Buf, BufMut};
    use tonic::{
        Status,
        codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    };

    pub const SERVING: u8 = 1;

    #[derive(Default)]
    pub struct HealthCodec;

    impl Codec for HealthCodec {
        type Encode = String;
        type Decode = u8;
        type Encoder = Self;
        type Decoder = Self;

        fn encoder(&mut self) -> Self {
            HealthCodec
        }

        fn decoder(&mut self) -> Self {
            HealthCodec
        }
    }

    impl Encoder for HealthCodec {
        type Item = String;
        type Error = Status;

        fn encode(&mut self, service: String, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
            // Names of services are short, so their length fits into one byte.
            let length = u8::try_from(service.len()).ok().filter(|length| *length < 128);
            let length = length.ok_or_else(|| Status::invalid_argument("the gRPC service name is too long"))?;
            if length > 0 {
                out.put_slice(&[0x0a, length]);
                out.put_slice(service.as_bytes());
            }
            Ok(())
        }
    }

    impl Decoder for HealthCodec {
        type Item = u8;
        type Error = Status;

        fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<u8>, Status> {
            let mut status = 0;
            while bytes.remaining() >= 2 {
                if bytes.get_u8() == 0x08 {
                    status = bytes.get_u8();
                }
            }
            bytes.advance(bytes.remaining());
            Ok(Some(status))
        }
    }
}
