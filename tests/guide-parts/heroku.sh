# Provides the application of the page `heroku`, and a `heroku` command that exports its config vars and its database.
# shellcheck shell=sh disable=SC2154 # tests/guide sets the shared variables.
set -eu

mkdir home/blog
git init -q home/blog
echo gunicorn > home/blog/requirements.txt
echo 'import signal; signal.signal(signal.SIGTERM, lambda *_: exit()); signal.pause()' > home/blog/worker.py
cat > home/blog/migrate.py <<'END'
import os, psycopg2
with psycopg2.connect(os.environ["DATABASE_URL"]) as connection:
    connection.cursor().execute("CREATE TABLE IF NOT EXISTS posts (title text)")
END
cat > home/blog/app.py <<'END'
import os, psycopg2
def app(request, respond):
    cursor = psycopg2.connect(os.environ["DATABASE_URL"]).cursor()
    cursor.execute("SELECT count(*) FROM posts")
    respond("200 OK", [])
    return [f"{os.environ['TITLE']} It has {cursor.fetchone()[0]} posts\n".encode()]
END

# The dump is made with the database of the shop. As on Heroku, its owner does not exist in the new database.
provide heroku <<'END'
set -e
sql() { copepod -n shop exec db psql -U shop --quiet -v ON_ERROR_STOP=1 "$@"; }
case $1 in
config) echo '{"DATABASE_URL": "postgres://old:old@heroku.example.org:5432/old", "TITLE": "Ada'\''s blog!"}' ;;
pg:backups:capture)
    sql -c 'CREATE DATABASE old'
    sql -d old -c "CREATE TABLE posts (title text); INSERT INTO posts VALUES ('one'), ('two')"
    ;;
pg:backups:download)
    copepod -n shop exec db pg_dump -U shop --format custom old > "$3"
    sql -c 'DROP DATABASE old'
    ;;
esac
END
