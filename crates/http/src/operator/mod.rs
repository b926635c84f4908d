//! The operator's requests to single nodes, as `kontiki admin` sends them to an
//! [`admin_router`](crate::admin_router). For those that any node can handle, build a `Client<Admin, _>`.
//!
//! ```
//! async fn print_positions(urls: [&str; 3]) -> Result<(), Box<dyn std::error::Error>> {
//!     for node in kontiki_http::connect(urls).bearer("other").nodes()? {
//!         let report = node.status().await?;
//!         println!("n{} has applied {}", report.id, report.applied_index);
//!     }
//!     Ok(())
//! }
//! ```

mod client;
mod report;

pub use client::{Download, NodeClient, RequestError};
pub(crate) use report::Target;
pub use report::{
    ComparisonReport, DifferenceReport, MemberReport, MigrationReport, NodeReport, ProblemReport,
};
