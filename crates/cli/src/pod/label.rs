//! `kontiki label-pods`: the chart's hook before an upgrade.
//!
//! An upgrade changes the selectors of the Services at once, but replaces the pods one at a time.
//! The running pods must therefore get a new label first.

use clap::Args;

use super::kubernetes;
use crate::failure::Failure;

#[derive(Args, Debug)]
pub(crate) struct LabelArgs {
    /// Namespace of the pods
    #[arg(long)]
    namespace: String,

    /// Key of the label
    #[arg(long)]
    key: String,

    /// Value of the label
    #[arg(long)]
    value: String,

    /// Names of the pods; those that do not exist are skipped
    #[arg(required = true)]
    pods: Vec<String>,
}

pub(crate) async fn run(args: LabelArgs) -> Result<(), Failure> {
    for pod in &args.pods {
        kubernetes::label_pod(&args.namespace, pod, &args.key, &args.value).await?;
    }
    Ok(())
}
