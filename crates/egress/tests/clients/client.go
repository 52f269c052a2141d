// Fetches https://api.example/ through the proxy at $PORT, trusting $CA.
package main

import (
	"io"
	"net/http"
	"net/url"
	"os"
)

func main() {
	os.Setenv("SSL_CERT_FILE", os.Getenv("CA"))
	proxy := http.ProxyURL(&url.URL{Scheme: "http", Host: "127.0.0.1:" + os.Getenv("PORT")})
	client := http.Client{Transport: &http.Transport{Proxy: proxy}}
	response, err := client.Get("https://api.example/")
	if err != nil {
		panic(err)
	}
	io.Copy(os.Stdout, response.Body)
}
