# Prepares a running host for the application. The last line of its output is the application's token.
set -eu

printf %s "$OPENAI_KEY" | forebay credential set openai --shared bearer

forebay app set mail form 'fields=[{"name":"key"}]' credential.type=bearer 'credential.token={key}' \
  check="$MAIL_API/me" 'account={/address}' 'label={/address}' webhook_secrets=@"$MAIL_SECRET_FILE"
forebay app set slack form 'fields=[{"name":"key"}]' credential.type=bearer 'credential.token={key}' \
  check="$SLACK_API/auth.test" 'account={/team_id}' 'label={/team}'

forebay pack build pack --output support-inbox.fpk
forebay pack install support-inbox.fpk --activate

# The runs of webhooks need the role `read`.
forebay token create inbox --role application,read
