# Prepares a running host for the application. The last line of its output is the application's token.
set -eu

# The database login that the destination `db` names.
printf %s "$DB_PASSWORD" | forebay credential set db --shared basic username=forebay

# What a customer enters, how it is sent, and a request that tests it and names their account.
forebay app set gitea form title=Gitea 'fields=[{"name":"token"}]' \
  credential.type=bearer 'credential.token={token}' \
  check="$GITEA_API/user" 'account={/id}' 'label={/login}'

forebay pack build pack --output issue-board.fpk
forebay pack install issue-board.fpk --activate

# This prints the application's token.
forebay token create board --role application
