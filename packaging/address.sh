# shellcheck shell=bash
# The project's public addresses. It has none yet. The release workflow derives both from the
# repository that it runs in, and passes them as these variables.

# The web page of the source repository.
: "${KONTIKI_SOURCE_URL:=}"
# The repository of the container image, without a tag. It becomes the packaged chart's default.
: "${KONTIKI_IMAGE_REPOSITORY:=}"
