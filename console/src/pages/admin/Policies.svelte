<h1>Not built yet</h1>
