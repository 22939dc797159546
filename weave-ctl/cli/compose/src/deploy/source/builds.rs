//! Gathers the inputs of each image that a project builds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use weave_release::goal;
use weave_release::image::is_same_name;
use weave_release::tree::{Access, ContentHash, Tree, TreeEntry, change_access, resolve};

use super::contents::{Contents, Visit, cannot_read};
use super::dockerignore::DockerIgnore;
use super::git::Listing;
use super::reader::ProjectReader;
use crate::deploy::cutting::{image_name, own_copies};
use crate::deploy::protocol::Build;
use crate::deploy::references::entries;
use crate::project::{Project, unescape};
use crate::{Failure, Outcome, checksum};

const CONTEXT: &str = "/service/build/context";
const DOCKERFILE: &str = "/service/build/dockerfile";

/// A build, and what the deploying machine needs to schedule it.
#[derive(Clone, Debug, Default)]
pub(in crate::deploy) struct Recipe {
    pub build: Build,
    pub planned: goal::Recipe,
    /// Images that the Dockerfile starts from or copies from.
    pub bases: BTreeSet<String>,
    /// Like the trees of the build, but as any clone has them.
    usual_trees: BTreeMap<String, (ContentHash, PathBuf)>,
}

/// Reads the builds of a project.
pub(super) struct BuildReader<'a> {
    pub reader: &'a ProjectReader,
    /// The selected services, and then all.
    pub projects: [&'a Project; 2],
    /// Mode and owner of the Compose file.
    pub checkout: Access,
    pub contents: &'a mut Contents,
    /// By the names of their images.
    pub recipes: BTreeMap<String, Recipe>,
}

/// Returns the project and the service that build an image.
pub(super) fn builder_of<'a>(
    projects: [&'a Project; 2],
    image: &str,
) -> Option<(&'a Project, &'a String)> {
    projects.into_iter().find_map(|project| {
        let mut services = entries(&project.document["services"]);
        let (name, _) = services.find(|(name, service)| {
            service["build"].is_object() && is_same_name(&image_name(project, name), image)
        })?;

        Some((project, name))
    })
}

impl BuildReader<'_> {
    /// Adds the recipe of an image and of its prerequisites. Returns whether the project builds it.
    pub async fn add(&mut self, image: &str, dependents: &[&str]) -> Result<bool, Failure> {
        let Some((project, service)) = builder_of(self.projects, image) else {
            return Ok(false);
        };
        if self.recipes.contains_key(image) {
            return Ok(true);
        }

        let mut recipe = self.read_recipe(project, service, image)?;
        // Like BuildKit's cache, the hash doesn't depend on the values of secrets.
        let trees = recipe
            .usual_trees
            .iter()
            .filter(|(pointer, _)| pointer.starts_with("/service"));
        let mut inputs = vec![json!([recipe.build.model, trees.collect::<Vec<_>>()])];
        recipe.build.variables = self.reader.variables_of(&mut recipe.build.model).await?;

        // An image may start from an older one of its own name.
        let chain = [dependents, &[image]].concat();
        for base in &recipe.bases {
            let is_circular = chain.iter().any(|other| is_same_name(other, base));

            if !is_circular && Box::pin(self.add(base, &chain)).await? {
                let prerequisite = &self.recipes[base].planned;

                inputs.push(json!(prerequisite.inputs));
                recipe.planned.is_always_run |= prerequisite.is_always_run;
                recipe.planned.prerequisites.insert(base.clone());
            }
        }

        recipe.planned.inputs = checksum(&json!(inputs).to_string());
        self.recipes.insert(image.to_owned(), recipe);
        Ok(true)
    }

    fn read_recipe(
        &mut self,
        project: &Project,
        service: &str,
        image: &str,
    ) -> Result<Recipe, Failure> {
        let definition = &project.document["services"][service];
        let settings = &definition["build"];

        let mut model = json!({"service": {"image": image, "build": settings}});
        if definition["platform"].is_string() {
            model["service"]["platform"] = definition["platform"].clone();
        }
        let used = model["service"]["build"].get_mut("secrets");
        model["secrets"] = own_copies(used, &project.document["secrets"], service, true);

        let mut reader = RecipeReader {
            recipe: Recipe {
                planned: goal::Recipe {
                    is_always_run: settings["no_cache"] == true
                        || settings["pull"] == true
                        || definition["pull_policy"] == "build",
                    ..goal::Recipe::default()
                },
                build: Build {
                    service: service.to_owned(),
                    model: model.clone(),
                    ..Build::default()
                },
                ..Recipe::default()
            },
            checkout: self.checkout,
            contents: self.contents,
        };
        reader.read_context(settings)?;

        for (name, context) in entries(&settings["additional_contexts"]) {
            let pointer = format!(
                "/service/build/additional_contexts/{}",
                name.replace('/', "~1")
            );
            reader.read_additional_context(
                &pointer,
                &unescape(context.as_str().unwrap_or_default()),
                project,
            )?;
        }

        for (key, secret) in entries(&model["secrets"]) {
            if let Some(path) = secret["file"].as_str() {
                let path = self.reader.paths.locate(&unescape(path));
                let tree = reader.contents.read_tree(&path, |_| Visit::Include)?;
                reader.add_tree(&format!("/secrets/{key}/file"), tree, "")?;
            }
        }

        Ok(reader.recipe)
    }
}

struct RecipeReader<'a> {
    recipe: Recipe,
    checkout: Access,
    contents: &'a mut Contents,
}

impl RecipeReader<'_> {
    fn read_context(&mut self, settings: &Value) -> Outcome {
        let context = PathBuf::from(unescape(settings["context"].as_str().unwrap_or_default()));
        if !context.is_absolute() {
            // The builder fetches a URL itself.
            self.recipe.planned.is_always_run = true;
            return Ok(());
        }
        Listing::of(&context)?;

        let mut ignore_file = context.join(".dockerignore");
        let dockerfile = match settings["dockerfile_inline"].as_str() {
            Some(text) => unescape(text),
            None => {
                let name = unescape(settings["dockerfile"].as_str().unwrap_or("Dockerfile"));
                self.read_dockerfile(&resolve(&context, name), &mut ignore_file)?
            }
        };
        self.recipe
            .bases
            .extend(bases(&dockerfile, &settings["args"]));

        self.add_directory(CONTEXT, &context, &ignore_file)
    }

    /// Returns the text of a Dockerfile. It travels apart from its context, which may exclude it.
    fn read_dockerfile(
        &mut self,
        path: &Path,
        ignore_file: &mut PathBuf,
    ) -> Result<String, Failure> {
        let mut files = vec![("Dockerfile", path.to_owned())];

        let own_ignore_file = path.with_added_extension("dockerignore");
        if !matches!(own_ignore_file.try_exists(), Ok(false)) {
            ignore_file.clone_from(&own_ignore_file);
            files.push(("Dockerfile.dockerignore", own_ignore_file));
        }

        let mut tree = Tree::from([(
            PathBuf::new(),
            TreeEntry::Directory {
                access: Access::DIRECTORY,
            },
        )]);
        for (name, path) in files {
            let hash = self.contents.add_file(&path)?;
            tree.insert(
                name.into(),
                TreeEntry::File {
                    access: Access::FILE,
                    hash,
                },
            );
        }

        self.recipe.build.model["service"]["build"]["dockerfile"] = json!("");
        self.add_tree(DOCKERFILE, tree, "Dockerfile")?;
        read_text(path)
    }

    fn read_additional_context(
        &mut self,
        pointer: &str,
        context: &str,
        project: &Project,
    ) -> Outcome {
        if context.starts_with('/') {
            let directory = Path::new(context);
            return self.add_directory(pointer, directory, &directory.join(".dockerignore"));
        }

        let image = match context.strip_prefix("service:") {
            Some(service) => Some(image_name(project, service)),
            None => context.strip_prefix("docker-image://").map(str::to_owned),
        };
        match image {
            Some(image) => {
                self.set(pointer, json!(format!("docker-image://{image}")));
                self.recipe.bases.insert(image);
            }
            None => self.recipe.planned.is_always_run = true,
        }

        Ok(())
    }

    fn add_directory(&mut self, pointer: &str, directory: &Path, ignore_file: &Path) -> Outcome {
        let ignore = DockerIgnore::parse(&read_text(ignore_file)?)
            .map_err(|error| failure!("Cannot use {}: {error}", ignore_file.display()))?;
        let tree = self
            .contents
            .read_tree(directory, |path| ignore.visit(path))?;

        self.add_tree(pointer, tree, "")
    }

    /// Lets a tree take the place of the path at `pointer`.
    fn add_tree(&mut self, pointer: &str, mut tree: Tree, path: &str) -> Outcome {
        // A builder gives all files to root.
        change_access(&mut tree, |access| Access {
            owner: None,
            ..access
        });
        let hash = self.contents.add_tree(&tree)?;

        change_access(&mut tree, |access| access.in_any_clone(self.checkout));
        let usual = ContentHash::of(&serde_json::to_vec(&tree).map_err(Failure::error)?);
        self.recipe
            .usual_trees
            .insert(pointer.to_owned(), (usual, path.into()));

        self.recipe
            .build
            .trees
            .insert(pointer.to_owned(), (hash, path.into()));
        self.set(pointer, json!(""));
        Ok(())
    }

    fn set(&mut self, pointer: &str, value: Value) {
        if let Some(place) = self.recipe.build.model.pointer_mut(pointer) {
            *place = value;
        }
    }
}

/// Returns the text of a file, which is empty if the file is missing.
fn read_text(path: &Path) -> Result<String, Failure> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => Ok(String::from_utf8_lossy(&read.map_err(cannot_read(path))?).into_owned()),
    }
}

/// Returns the words of a build that may name an image. One too many does no harm: they only decide
/// the order of builds, and which logins a server is lent.
fn bases(dockerfile: &str, arguments: &Value) -> BTreeSet<String> {
    let mut values: Vec<(&str, &str)> = entries(arguments)
        .filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)))
        .collect();
    let mut found = BTreeSet::new();

    for line in dockerfile.trim_start_matches('\u{feff}').lines() {
        let mut words = line.split_whitespace();
        let instruction = words.next().unwrap_or_default().to_uppercase();

        let image = match instruction.as_str() {
            "ARG" => {
                let defaults = words.filter_map(|word| word.split_once('='));
                values
                    .extend(defaults.map(|(name, value)| (name, value.trim_matches(['"', '\'']))));
                None
            }
            "FROM" => words.find(|word| !word.starts_with("--")),
            "COPY" | "RUN" => {
                let options = words.take_while(|word| word.starts_with("--"));
                options
                    .filter_map(|option| option.split_once("from="))
                    .find_map(|(_, rest)| rest.split(',').next())
            }
            _ => None,
        };

        found.extend(image.map(|image| {
            values.iter().fold(image.to_owned(), |text, (name, value)| {
                text.replace(&format!("${{{name}}}"), value)
                    .replace(&format!("${name}"), value)
            })
        }));
    }

    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_images_are_found_through_arguments_and_options() {
        let dockerfile = "ARG TAG=old\r\nARG BASE=\"base\"\r\nfrom --platform=$X ${BASE}:$TAG AS one\r\n\
                          COPY --link --from=tools /a /b\r\nRUN --mount=type=bind,from=data,target=/c echo from=none\r\n";
        let expected = ["base:new", "data", "tools"].map(str::to_owned);

        assert_eq!(bases(dockerfile, &json!({"TAG": "new"})), expected.into());
    }
}
