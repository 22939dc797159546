#![allow(missing_docs, unused, clippy::all)]
use crate::*;
pub fn up(_: &ProjectSelection, _: &Services, _: bool) -> Outcome {
    Ok(())
}
pub fn forward(_: &ProjectSelection, _: &str, _: &[String]) -> Outcome {
    Ok(())
}
pub async fn serve(_: &str, _: &Env) -> Outcome {
    Ok(())
}
pub async fn run_compose(_: &str, _: &[String]) -> Outcome {
    Ok(())
}
