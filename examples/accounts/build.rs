//! Generates the gRPC service. A real project would compile a `.proto` file with `tonic-prost-build`.

use tonic_build::manual::{Builder, Method, Service};

fn main() {
    let pay = Method::builder()
        .name("pay")
        .route_name("Pay")
        .input_type("super::PayRequest")
        .output_type("super::PayReply")
        .codec_path("tonic_prost::ProstCodec");
    let payments = Service::builder().name("Payments").package("bank").method(pay.build());
    Builder::new().compile(&[payments.build()]);
}
